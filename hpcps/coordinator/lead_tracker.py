"""Tracks each worker's progress in global training batches, for ``staleness.ssp`` and for workers that lag.

Only workers inside a pass are compared, and none at a barrier, since those may be waiting for the others. A worker that
returns is credited with the progress of the leader. Otherwise a group that is far ahead would wait for the slowest one
to catch up, while the slowest one may wait for that group's push to a window.
"""

from __future__ import annotations

from collections import Counter

__all__ = ["LeadTracker"]


class LeadTracker:
    """The progress of the workers, by world rank.

    Attributes:
        behind: the batches by which each worker inside a pass lagged behind the leader when it last reported.
    """

    def __init__(self) -> None:
        self.behind: dict[int, int] = {}
        self._front = 0
        self._done: dict[int, int] = {}
        self._index: dict[int, int] = {}
        """The batch that each worker inside a pass has looked ahead to."""
        self._credit: dict[int, int] = {}
        """Batches that count as finished in addition, for the workers that are compared."""
        self._levels: Counter[int] = Counter()
        """The number of those workers by their progress, which has few distinct values."""

    def finish(self, rank: int, done: int, *, index: int) -> None:
        """Record that a worker inside a pass has finished ``done`` batches."""
        self._front = max(self._front, done)
        credit = self._credit.get(rank, self._front - done)
        self.pause(rank)
        self._done[rank] = done
        self._index[rank] = index
        self._credit[rank] = credit
        self._levels[done + credit] += 1
        self.behind[rank] = self._front - done

    def pause(self, rank: int) -> None:
        """Do not compare a worker until `reset`, or its next report."""
        if rank in self._credit:
            level = self._done[rank] + self._credit.pop(rank)
            self._levels[level] -= 1
            if not self._levels[level]:
                del self._levels[level]

    def leave(self, rank: int) -> None:
        """Record that a worker's pass has ended."""
        self.pause(rank)
        self._index.pop(rank, None)
        self.behind.pop(rank, None)

    def reset(self) -> None:
        """Compare all workers inside a pass, and ignore their leads so far."""
        most = max(self._index.values(), default=0)
        self._credit = {rank: most - index for rank, index in self._index.items()}
        self._levels = Counter(self._done[rank] + credit for rank, credit in self._credit.items())

    def lead_of(self, number: int) -> int:
        """Return how far a batch is ahead of the slowest worker."""
        return number - min(self._levels, default=number)
