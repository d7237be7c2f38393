"""Tracks which gradient buckets are complete during backward. All members send buckets in the same order.

With reused modules or reentrant checkpointing, a parameter gets several gradients in one backward. The first backward
therefore only counts them, and no bucket is complete before it ends.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

__all__ = ["Buckets", "Readiness"]


@dataclass(slots=True)
class Buckets:
    """The assignment of parameters to buckets.

    Args:
        count: the number of buckets.
        firsts: for each parameter, the first bucket that holds part of it; ``count`` if none does.
    """

    count: int = 0
    firsts: Sequence[int] = ()
    order: list[int] = field(init=False)
    """Parameter indices, sorted by first bucket."""

    def __post_init__(self) -> None:
        self.order = sorted(range(len(self.firsts)), key=self.firsts.__getitem__)


class Readiness:
    """Counts one worker's gradients as backward produces them.

    Attributes:
        num_started: the buckets sent in this step.
        arrivals: parameter indices in the order in which their gradients arrived in this step.
    """

    def __init__(self) -> None:
        self._expected: dict[int, int] = {}
        """The most gradients that each parameter has received in one backward."""
        self.reset(Buckets())

    def reset(self, buckets: Buckets) -> None:
        """Start a new step."""
        self._buckets = buckets
        self._got: Counter[int] = Counter()
        self._num_complete = self.num_started = 0
        self.arrivals: list[int] = []

    def is_late(self, index: int) -> bool:
        """Whether part of a parameter's gradient has been sent, so that nothing more can be added to it."""
        return index < len(self._buckets.firsts) and self._buckets.firsts[index] < self.num_started

    def note(self, indices: Sequence[int]) -> int:
        """Count a gradient of each of these parameters. Returns the number of complete buckets."""
        got = self._got
        buckets = self._buckets
        got.update(indices)
        self.arrivals += indices
        if not self._expected:
            return 0
        while self._num_complete < len(buckets.order):
            waits_for = buckets.order[self._num_complete]
            if got.get(waits_for, 0) < self._expected.get(waits_for, 1):
                return buckets.firsts[waits_for]
            self._num_complete += 1
        return buckets.count

    def start(self, stop: int) -> None:
        """Mark the buckets below ``stop`` as sent."""
        self.num_started = stop

    def end_backward(self) -> None:
        """Expect at least this backward's gradient counts from now on."""
        if self._expected.items() != self._got.items():
            self._expected |= {index: max(count, self._expected.get(index, 0)) for index, count in self._got.items()}
