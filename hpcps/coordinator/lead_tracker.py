"""Tracks each worker's progress in global training batches, so that a worker that is too far ahead can be held back.

Only workers inside a pass are compared. A worker that enters a pass late, or that the others waited for at a barrier,
is credited with the progress of the others.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

__all__ = ["LeadTracker"]


class LeadTracker:
    """The progress of the workers.

    Args:
        workers: world ranks of the workers.
    """

    def __init__(self, workers: Sequence[int]) -> None:
        self._done = dict.fromkeys(workers, 0)
        """Batches that each worker has finished."""
        self._given = dict.fromkeys(workers, 0)
        """Batches assigned to each worker."""
        self._credit = dict.fromkeys(workers, 0)
        """Extra batches that count as finished."""
        self._inside: set[int] = set()

    def finish(self, rank: int, done: int) -> None:
        """Record that a worker inside a pass has finished ``done`` batches."""
        if rank not in self._inside:
            others = [self._done[each] + self._credit[each] for each in self._inside]
            self._credit[rank] = max(0, min(others, default=0) - done)
            self._inside.add(rank)
        self._done[rank] = done

    def assign(self, rank: int, number: int) -> None:
        """Record that batch ``number`` is assigned to a worker."""
        self._given[rank] = number + 1

    def leave(self, rank: int) -> None:
        """Record that a worker's pass has ended."""
        self._inside.discard(rank)

    def may_take(self, number: int, *, ahead: int, beside: Collection[int]) -> bool:
        """True unless a batch is too far ahead of the slowest other worker; always true for the slowest worker itself.

        Args:
            number: number of the batch.
            ahead: the allowed lead in batches.
            beside: workers to ignore: the group's own members, and those that wait at a barrier.
        """
        others = [self._done[each] + self._credit[each] for each in self._inside if each not in beside]
        return not others or number <= min(others) + ahead

    def reset_leads(self) -> None:
        """Credit every worker with the leader's progress, so that a bound that starts now ignores earlier leads."""
        most = max(given + self._credit[rank] for rank, given in self._given.items())
        for rank, given in self._given.items():
            self._credit[rank] = most - given

    @property
    def behind(self) -> dict[int, int]:
        """The lag behind the leader, in batches, of each worker inside a pass."""
        first = max((self._given[rank] for rank in self._inside), default=0)
        return {rank: first - self._given[rank] for rank in self._inside}
