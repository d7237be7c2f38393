"""The cost of a batch whose samples differ in cost."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["BatchWork"]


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
