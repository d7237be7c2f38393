"""Tracks each worker's progress in global training batches, so that a worker that is too far ahead can be held back.

This implements ``staleness.ssp``: a worker gets a batch only if it is within the allowed lead of the slowest worker.
Only workers inside a pass are compared. Members of the worker's own group and workers at a barrier are ignored too,
since they may be waiting for it. A worker that enters a pass late, or that the others waited for at a barrier, is
credited with the progress of the others.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from hpcps.core.layout import Group, Grouping

__all__ = ["Beside", "LeadTracker"]


@dataclass(frozen=True, slots=True)
class Beside:
    """The workers that cannot hold a group back: its own members, and those that wait at a barrier."""

    grouping: Grouping
    group: Group
    barriers: Iterable[Container[int]]

    def __contains__(self, rank: Any) -> bool:
        return self.grouping.group_of(rank) is self.group or any(rank in arrived for arrived in self.barriers)


class LeadTracker:
    """The progress of the workers, by world rank."""

    def __init__(self, workers: Sequence[int]) -> None:
        self._done = dict.fromkeys(workers, 0)
        """Batches that each worker has finished."""
        self._given = dict.fromkeys(workers, 0)
        """Batches assigned to each worker."""
        self._credit = dict.fromkeys(workers, 0)
        """Extra batches that count as finished."""
        self._asked: dict[int, tuple[int, int | None]] = dict.fromkeys(workers, (-1, None))
        """Each worker's latest batch that it asked for and, if a lease came with it, its lag at that time."""
        self._front = -1
        """The highest batch that any worker has asked for."""
        self._inside: dict[int, int] = {}
        """The progress of each worker inside a pass: its finished batches and its credit."""
        self._levels: dict[int, set[int]] = {}
        """The same workers by their progress, which has few distinct values."""
        self.slowest = 0
        """The lowest such progress; 0 if no worker is inside a pass."""

    def finish(self, rank: int, done: int) -> None:
        """Record that a worker inside a pass has finished ``done`` batches."""
        if rank not in self._inside:
            self._credit[rank] = max(0, self.slowest - done)
        self._done[rank] = done
        self._place(rank)

    def assign(self, rank: int, number: int, *, num_following: int = 0) -> None:
        """Record that batch ``number`` is assigned to a worker, and the following batches of its lease."""
        self._given[rank], self._front = number + 1 + num_following, max(self._front, number)
        self._asked[rank] = number, self._front - number if num_following else None

    def rewind(self, num_batches: int) -> None:
        """Record that the batches from this number on were discarded."""
        self._front = min(self._front, num_batches - 1)

    def leave(self, rank: int) -> None:
        """Record that a worker's pass has ended."""
        level = self._inside.pop(rank, None)
        if level is not None:
            self._levels[level].remove(rank)
            if not self._levels[level]:
                del self._levels[level]
                if level == self.slowest:
                    self.slowest = min(self._levels, default=0)

    def may_take(self, number: int, *, ahead: int, beside: Container[int]) -> bool:
        """True unless a batch is too far ahead of the slowest other worker; always true for the slowest worker itself.

        Args:
            number: number of the batch.
            ahead: the allowed lead in batches.
            beside: workers to ignore: the group's own members, and those that wait at a barrier.
        """
        too_slow = (ranks for level, ranks in self._levels.items() if level + ahead < number)
        return number <= self.slowest + ahead or all(rank in beside for ranks in too_slow for rank in ranks)

    def reset_leads(self) -> None:
        """Credit every worker with the leader's progress, so that a bound that starts now ignores earlier leads."""
        most = max(given + self._credit[rank] for rank, given in self._given.items())
        for rank, given in self._given.items():
            self._credit[rank] = most - given
        for rank in list(self._inside):
            self._place(rank)

    @property
    def behind(self) -> dict[int, int]:
        """The lag behind the leader, in batches, of each worker inside a pass."""
        asked = {rank: self._asked[rank] for rank in self._inside}
        first = max((number for number, _ in asked.values()), default=0)
        return {rank: first - number if lag is None else lag for rank, (number, lag) in asked.items()}

    def _place(self, rank: int) -> None:
        level = self._done[rank] + self._credit[rank]
        if self._inside.get(rank) != level:
            self.leave(rank)
            self.slowest = min(self.slowest, level) if self._levels else level
            self._inside[rank] = level
            self._levels.setdefault(level, set()).add(rank)
