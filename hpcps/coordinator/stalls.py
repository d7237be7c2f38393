"""Detects worker stalls: single steps that take far longer than their neighbours. Speed fits ignore such steps.

Balancing cannot remove a stall, but smaller groups limit the number of workers that wait for it. The cost model
therefore gets each worker's stall time by step, which also shows whether workers stall together and so gain nothing
from a split. A step is compared with the one before and the one after it, so two equally slow steps in a row are no
stall.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence

from hpcps.policy.capacity import TimedStep

__all__ = ["Stalls"]

KEPT_STEPS = 256
"""Number of recent steps whose stalls the cost model sees."""
MIN_STALL_S, MIN_STALL_FRAC = 0.1, 0.5
"""A stall adds at least this many seconds and this fraction of a step; shorter delays are OS scheduling noise."""
MIN_STALLS = 3
"""Counted over all workers. Fewer stalls are chance events and predict nothing."""


class Stalls:
    """The stalls by world rank. Workers count the same steps, so simultaneous stalls can be recognized."""

    def __init__(self, workers: Sequence[int]) -> None:
        self._last = {rank: deque[TimedStep](maxlen=3) for rank in workers}
        self._num_steps = dict.fromkeys(workers, 0)
        self._stalls: deque[tuple[int, int, float]] = deque(maxlen=KEPT_STEPS * len(workers) // 2)
        """Rank, step and added seconds."""

    def record(self, rank: int, steps: Iterable[TimedStep]) -> None:
        """Record a worker's next steps. A larger batch may take proportionally longer without being a stall."""
        last = self._last[rank]
        for step in steps:
            last.append(step)
            self._num_steps[rank] += 1
            if len(last) == 3 and last[1].seconds - step.seconds > MIN_STALL_S:
                usual_s = max(each.seconds * max(1.0, last[1].work / each.work) for each in (last[0], step))
                if last[1].seconds - usual_s > max(MIN_STALL_S, MIN_STALL_FRAC * usual_s):
                    self._stalls.append((rank, self._num_steps[rank] - 2, last[1].seconds - usual_s))

    def recent(self) -> dict[int, list[float]]:
        """By world rank, the stall seconds in each recent step that all workers have made; empty: too few stalls."""
        if len(self._stalls) < MIN_STALLS:
            return {}
        end = min(self._num_steps.values())
        begin = max(0, end - KEPT_STEPS)
        found = [each for each in self._stalls if begin <= each[1] < end]
        added = {rank: [0.0] * (end - begin) for rank in self._num_steps}
        for rank, step, seconds in found:
            added[rank][step - begin] = seconds
        return added if len(found) >= MIN_STALLS else {}
