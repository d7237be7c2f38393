"""How far each worker is, in global batches to train on since the job began: who is too far ahead has to wait.

Only workers inside a pass are compared. Who comes late to one, or was waited for at a barrier, counts as far as the
others.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

__all__ = ["LeadTracker"]


class LeadTracker:
    """Places of the workers.

    Args:
        workers: world ranks of the workers.
    """

    def __init__(self, workers: Sequence[int]) -> None:
        self._done = dict.fromkeys(workers, 0)
        """Batches that each is through with."""
        self._given = dict.fromkeys(workers, 0)
        """Batches that each got."""
        self._credit = dict.fromkeys(workers, 0)
        """Batches that count as done before."""
        self._inside: set[int] = set()

    def come(self, rank: int, done: int) -> None:
        """A worker inside a pass is through with so many batches."""
        if rank not in self._inside:
            others = [self._done[each] + self._credit[each] for each in self._inside]
            self._credit[rank] = max(0, min(others, default=0) - done)
            self._inside.add(rank)
        self._done[rank] = done

    def give(self, rank: int, number: int) -> None:
        """A worker gets the batch of this number."""
        self._given[rank] = number + 1

    def leave(self, rank: int) -> None:
        """A worker's pass is over."""
        self._inside.discard(rank)

    def may_take(self, number: int, *, ahead: int, beside: Collection[int]) -> bool:
        """True unless a batch is more than some ahead of the slowest other worker, so always for the slowest itself.

        Args:
            number: of the batch.
            ahead: batches.
            beside: workers that do not count: the group's own, and who waits at a barrier.
        """
        others = [self._done[each] + self._credit[each] for each in self._inside if each not in beside]
        return not others or number <= min(others) + ahead

    def even_out(self) -> None:
        """Count every worker as far as the furthest: a bound that begins now holds nobody up for what lies behind."""
        most = max(given + self._credit[rank] for rank, given in self._given.items())
        for rank, given in self._given.items():
            self._credit[rank] = most - given

    @property
    def behind(self) -> dict[int, int]:
        """Batches by which each worker inside a pass is behind the first."""
        first = max((self._given[rank] for rank in self._inside), default=0)
        return {rank: first - self._given[rank] for rank in self._inside}
