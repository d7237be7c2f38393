"""Finds the moments at which all workers of a DDP script stand still, so that their groups can merge.

An unchanged script does not say when its training ends, and often only its first rank reads the model. Between two
steps a worker therefore *pauses* where it reads the model, calls a collective or ends. If all pause at one point and
one of them reads the model, they merge. Once any worker has passed that point, the others continue without a merge.
"""

from __future__ import annotations

from hpcps.protocol.batch_messages import Pause, PauseEnd

__all__ = ["Pauses"]


class Pauses:
    """The paused workers of a job with ``num_workers`` workers."""

    def __init__(self, num_workers: int) -> None:
        self._num_workers = num_workers
        self._passed: tuple[int, list[int]] = (-1, [])
        self._waiting: dict[int, Pause] = {}

    def on_pause(self, message: Pause) -> list[tuple[int, PauseEnd]]:
        """Return the workers that may continue now, each with its response."""
        point = message.step, message.place
        if message.waits and point <= self._passed:
            return [(message.rank, PauseEnd(merges=False))]
        if message.waits:
            self._waiting[message.rank] = message
            return self._end_if_complete()
        if point <= self._passed:
            return []
        self._passed = point
        ranks = [rank for rank, each in self._waiting.items() if (each.step, each.place) <= point]
        return [(self._waiting.pop(rank).rank, PauseEnd(merges=False)) for rank in ranks]

    def _end_if_complete(self) -> list[tuple[int, PauseEnd]]:
        if len(self._waiting) < self._num_workers:
            return []
        waiting = self._waiting
        self._waiting = {}
        is_one_step = len({each.step for each in waiting.values()}) == 1
        merges = is_one_step and any(each.wants_merge for each in waiting.values())
        return [(rank, PauseEnd(merges=merges)) for rank in waiting]
