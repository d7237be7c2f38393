"""Divides a group's batch among its members by sample cost. Works on costs only, never on samples."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from hpcps.core.config import PartitionConfig
from hpcps.policy.assign import Floats, assign_samples
from hpcps.protocol.batch_messages import BatchAssignment

__all__ = ["BatchWork", "SampleSelector"]

Flags: TypeAlias = npt.NDArray[np.bool_]


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchWork:
    """The cost of a batch, in units of a mean sample.

    Args:
        own: cost of this worker's samples.
        group: cost of all samples of the group.
        features: if costs are learned, the sum of each feature over this worker's samples; else empty.
    """

    own: float
    group: float
    features: tuple[float, ...] = ()


class SampleSelector:
    """Selects a worker's samples from its group's batch. Every member applies the same rule."""

    def __init__(self, config: PartitionConfig) -> None:
        self._least = config.min_batch_size

    def select(self, assignment: BatchAssignment, costs: Floats) -> tuple[BatchAssignment, Flags]:
        """Return the assignment with this worker's sample count, and a mask of its samples in the group's batch.

        Args:
            assignment: describes the group's batch.
            costs: the cost of each sample of that batch, shape [group_count].
        """
        members = assign_samples(costs, assignment.fixed_s, assignment.unit_s, caps=assignment.caps, least=self._least)
        is_own = members == assignment.member
        return msgspec.structs.replace(assignment, count=int(is_own.sum())), is_own
