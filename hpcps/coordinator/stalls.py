"""Stalls of workers: single steps that take far longer than the steps before and after. Speed fits leave them out."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence

from hpcps.policy.capacity import TimedStep

__all__ = ["Stalls"]

KEPT_STEPS = 256
LEAST_S, LEAST_FRAC = 0.1, 0.5
"""A stall adds at least so many seconds, and such a part of a step; an operating system takes CPUs away for less."""
LEAST_STALLS = 3
"""Of all workers together: fewer are accidents, and say nothing of the steps to come."""


class Stalls:
    """Of all workers; they count the same steps, so that stalls which come together can be told.

    Args:
        workers: their world ranks.
    """

    def __init__(self, workers: Sequence[int]) -> None:
        self._last = {rank: deque[TimedStep](maxlen=3) for rank in workers}
        self._num_steps = dict.fromkeys(workers, 0)
        self._found: deque[tuple[int, int, float]] = deque(maxlen=KEPT_STEPS * len(workers) // 2)
        """Rank, step and added seconds."""

    def take(self, rank: int, steps: Iterable[TimedStep]) -> None:
        """Take in a worker's next steps; a larger batch may take longer in proportion."""
        last = self._last[rank]
        for step in steps:
            last.append(step)
            self._num_steps[rank] += 1
            if len(last) == 3:
                usual_s = max(each.seconds * max(1.0, last[1].work / each.work) for each in (last[0], step))
                if last[1].seconds - usual_s > max(LEAST_S, LEAST_FRAC * usual_s):
                    self._found.append((rank, self._num_steps[rank] - 2, last[1].seconds - usual_s))

    def recent(self) -> dict[int, list[float]]:
        """By world rank, the added seconds of the last steps that all have made; empty: there are too few stalls."""
        if len(self._found) < LEAST_STALLS:
            return {}
        end = min(self._num_steps.values())
        begin = max(0, end - KEPT_STEPS)
        found = [each for each in self._found if begin <= each[1] < end]
        added = {rank: [0.0] * (end - begin) for rank in self._num_steps}
        for rank, step, seconds in found:
            added[rank][step - begin] = seconds
        return added if len(found) >= LEAST_STALLS else {}
