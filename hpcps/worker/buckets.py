"""Which buckets of a gradient are complete while backward runs. Buckets leave in one order on all members.

A parameter of a module that is used again, or under reentrant checkpointing, gets several gradients in one backward.
So the first backward only counts them, and nothing is complete before its end.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

__all__ = ["Buckets", "Readiness"]


@dataclass(slots=True)
class Buckets:
    """How parameters lie in buckets.

    Args:
        count: buckets.
        firsts: by parameter, the first bucket that holds some of it; ``count`` where none does.
    """

    count: int = 0
    firsts: Sequence[int] = ()
    order: list[int] = field(init=False)
    """Parameters by their first bucket."""

    def __post_init__(self) -> None:
        self.order = sorted(range(len(self.firsts)), key=self.firsts.__getitem__)


class Readiness:
    """Counts the gradients of one worker.

    Attributes:
        num_started: buckets that have left in this step.
        arrivals: parameters in the order in which their gradients came in it.
    """

    def __init__(self) -> None:
        self._expected: dict[int, int] = {}
        """By parameter: most gradients that it got in one backward."""
        self.reset(Buckets())

    def reset(self, buckets: Buckets) -> None:
        """A step begins."""
        self._buckets = buckets
        self._got: dict[int, int] = {}
        self._num_complete = self.num_started = 0
        self.arrivals: list[int] = []

    def is_late(self, index: int) -> bool:
        """True if a bucket with some of a parameter has left, so that no more can be added to it."""
        return index < len(self._buckets.firsts) and self._buckets.firsts[index] < self.num_started

    def note(self, index: int) -> int:
        """A parameter got a gradient. Returns how many buckets are complete."""
        got, buckets = self._got, self._buckets
        got[index] = got.get(index, 0) + 1
        self.arrivals.append(index)
        if not self._expected:
            return 0
        while self._num_complete < len(buckets.order):
            waits_for = buckets.order[self._num_complete]
            if got.get(waits_for, 0) < self._expected.get(waits_for, 1):
                return buckets.firsts[waits_for]
            self._num_complete += 1
        return buckets.count

    def start(self, stop: int) -> None:
        """The buckets below a number have left."""
        self.num_started = stop

    def end_backward(self) -> None:
        """Expect as many gradients from now on."""
        if self._got != self._expected:
            self._expected |= {index: max(count, self._expected.get(index, 0)) for index, count in self._got.items()}
