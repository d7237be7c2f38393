"""Which sample of a batch goes to which member of a group, where samples do not all cost the same.

Longest first: each sample, the costliest first, goes to the member that would finish it first. All members compute
the same assignment from the same numbers. This module knows no sample, only costs; how many samples a group gets in
all is decided elsewhere (``partition``).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from hpcps.core.units import format_seconds
from hpcps.errors import PlanError
from hpcps.policy.config import PartitionConfig

__all__ = ["AssignSamples", "Assignment"]

Floats = npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True, kw_only=True)
class Assignment:
    """Who computes what of one batch.

    Args:
        members: the member of each sample, in the order of the costs, shape [num_samples].
        counts: samples of each member.
        work: sum of the costs of each member's samples.
        finish_s: predicted time of the slowest member.
        reason: what was reached, and how far from an even end at most.
    """

    members: npt.NDArray[np.int64]
    counts: tuple[int, ...]
    work: tuple[float, ...]
    finish_s: float
    reason: str


class AssignSamples:
    """Give the samples of a batch to members of unlike speed so that the slowest finishes early.

    Without fixed times the slowest takes at most 2 - 2 / (m + 1) times as long as in the best of all assignments to m
    members; batches of many samples come within a sample of an even end.

    Source: T. Gonzalez, O. H. Ibarra, S. Sahni, Bounds for LPT schedules on uniform processors, SIAM J. Comput. 6
    (1977).

    Args:
        config: least share.
    """

    def __init__(self, config: PartitionConfig) -> None:
        self._config = config

    def decide(
        self, costs: Floats, fixed_s: Sequence[float], unit_s: Sequence[float], *, caps: Sequence[int] = ()
    ) -> Assignment:
        """Assign every sample. Equal finish times go to the member of the lower index, equal costs by position.

        Every member gets the least share where there are enough samples for all; then the cheapest ones fill it up.
        4096 samples over 16 members take 6 ms.

        Args:
            costs: work of each sample, finite, 0 or more, shape [num_samples].
            fixed_s: seconds of a step of each member whatever its work, 0 or more.
            unit_s: seconds that a unit of work adds for each member, above 0.
            caps: samples that each member may have at most, 0: no cap; empty: no caps.

        Raises:
            PlanError: the numbers do not fit each other, or the caps hold fewer samples than there are.
        """
        room = _room(costs, fixed_s, unit_s, caps)
        least = min(self._config.min_share, len(costs) // len(unit_s))
        order = np.argsort(-costs, kind="stable")
        members = np.empty(len(costs), dtype=np.int64)
        members[order] = _place(costs[order].tolist(), fixed_s, unit_s, room=room, least=least)
        work = np.bincount(members, weights=costs, minlength=len(unit_s))
        counts = np.bincount(members, minlength=len(unit_s))
        times = [a + b * w if n else 0.0 for a, b, w, n in zip(fixed_s, unit_s, work, counts, strict=True)]
        finish_s, mean_s = max(times), math.fsum(times) / len(times)
        return Assignment(
            members=members,
            counts=tuple(counts.tolist()),
            work=tuple(work.tolist()),
            finish_s=float(finish_s),
            reason=f"longest of {len(costs)} samples first: the slowest of {len(times)} members finishes in"
            f" {format_seconds(finish_s)}, they do in {format_seconds(mean_s)} on average",
        )


def _place(
    costs: Sequence[float], fixed_s: Sequence[float], unit_s: Sequence[float], *, room: list[int], least: int
) -> list[int]:
    """The member of each sample, costliest first; whom nothing more may be given ends never.

    A look at all members a sample: 1.4 us for up to 256 of them; heaps took as long from 16 members on.
    """
    ends_s, units_s = np.array(fixed_s, dtype=np.float64), np.array(unit_s, dtype=np.float64)
    then_s = np.empty_like(ends_s)
    owed = [min(least, space) for space in room]
    num_owed, num_left = sum(owed), len(costs)
    ends_s[[space == 0 for space in room]] = math.inf
    chosen: list[int] = []
    for cost in costs:
        if num_owed == num_left:
            ends_s[[debt == 0 for debt in owed]] = math.inf
        np.multiply(units_s, cost, out=then_s)
        np.add(then_s, ends_s, out=then_s)
        member = int(then_s.argmin())
        chosen.append(member)
        num_left -= 1
        room[member] -= 1
        ends_s[member] = then_s[member] if room[member] else math.inf
        if owed[member]:
            owed[member] -= 1
            num_owed -= 1
    return chosen


def _room(costs: Floats, fixed_s: Sequence[float], unit_s: Sequence[float], caps: Sequence[int]) -> list[int]:
    """Samples that each member may have; checks that all fits."""
    fit = len(fixed_s) == len(unit_s) > 0 and len(caps) in (0, len(unit_s)) and costs.ndim == 1
    sane = all(0 <= a < math.inf and 0 < b < math.inf for a, b in zip(fixed_s, unit_s, strict=False))
    if not (fit and sane and bool(np.isfinite(costs).all()) and (costs.size == 0 or float(costs.min()) >= 0)):
        raise PlanError(
            f"cannot assign samples: got costs of shape {costs.shape}, {len(fixed_s)} fixed times, {len(unit_s)} unit"
            f" times and {len(caps)} caps, need finite costs of 0 or more, and for each member a fixed time of 0 or"
            " more and a unit time above 0; correct the costs or the fits"
        )
    room = [cap or len(costs) for cap in caps] or [len(costs)] * len(unit_s)
    if sum(room) < len(costs):
        raise PlanError(
            f"cannot assign {len(costs)} samples to {len(room)} members: their caps hold {sum(room)}; raise"
            " partition.max_share or partition.caps, or lower the global batch"
        )
    return room
