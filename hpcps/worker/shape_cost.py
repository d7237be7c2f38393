"""Finds the batches that compiled or autotuned, and measures what a new local batch size costs. Reads no clock."""

from __future__ import annotations

__all__ = ["ShapeCost"]

MIN_COST_S = 0.1
"""A smaller extra time is not told apart from preemption by the OS. A compilation counts as at least this long."""

SLOW_FACTOR = 2.0
"""The first batch of a size is slow if it takes this many times as long as a normal one."""

NUM_SLOW_SIZES = 2
"""Consecutive new sizes whose first batch must be slow, because a single slow batch may be a stall."""


class ShapeCost:
    """The cost of new shapes on one worker.

    A compilation is known from the compiler. Autotuning is inferred: the first batch of a size is much slower than the
    second. The latest new size decides, so the cost returns to 0 once the compiler has switched to dynamic shapes.

    Attributes:
        cost_s: extra time of the first batch of a new size; 0: negligible.
    """

    def __init__(self) -> None:
        self.cost_s = 0.0
        self._first_s: dict[int, float] = {}
        """By size: the time of its first batch, until the second has been compared with it, and then 0."""
        self._normal: tuple[int, float] | None = None
        """Size and time of the latest batch that was not the first of its size."""
        self._num_slow = 0

    def expect_compilation(self) -> None:
        """Assume that shapes are expensive until the first batch has run."""
        if not self._first_s:
            self.cost_s = MIN_COST_S

    def record(self, size: int, seconds: float, *, has_compiled: bool) -> bool:
        """Record a batch, and return whether its time shows the device's speed.

        Args:
            size: the local batch size; 0 if the shapes do not follow from it.
            seconds: its compute time.
            has_compiled: the compiler made a graph during it.
        """
        if size and size not in self._first_s:
            return self._record_first(size, seconds, has_compiled=has_compiled)
        if size and not has_compiled:
            first_s = self._first_s[size]
            self._first_s[size] = 0.0
            self._normal = (size, seconds)
            if first_s:
                self._num_slow = self._num_slow + 1 if _is_slow(first_s, seconds) else 0
                self.cost_s = first_s - seconds if self._num_slow >= NUM_SLOW_SIZES else 0.0
        return not has_compiled

    def _record_first(self, size: int, seconds: float, *, has_compiled: bool) -> bool:
        is_start = not self._first_s  # the first batch of a job is slow for many reasons
        self._first_s[size] = 0.0 if has_compiled or is_start else seconds
        normal_s = self._normal[1] * max(1.0, size / self._normal[0]) if self._normal is not None else seconds
        if has_compiled:
            self.cost_s = max(MIN_COST_S, seconds - normal_s)
        elif is_start:
            self.cost_s = 0.0
        return not (has_compiled or self.cost_s or _is_slow(seconds, normal_s))


def _is_slow(seconds: float, normal_s: float) -> bool:
    return seconds >= max(SLOW_FACTOR * normal_s, normal_s + MIN_COST_S)
