"""Whether a job gets on, judged from where its ranks were at each look. Pure.

A rank stands still while its script is at one place and its processes neither compute, read nor write. Where all ranks
wait for each other nothing will ever come. Where one stands still elsewhere, for an upload or in a debugger, it gets
more time; and while one works, the others may wait as long as it takes.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

__all__ = ["Position", "HangDetector", "HangStatus"]

_BUSY = 0.05
"""Part of a core that a process uses which works; one that waits uses a tenth of it."""
_PATIENCE_S = 30.0
"""A first wait as long as this is worth a line; after it only one of twice the length."""
_LONGEST_LOOK_S = 10.0
"""Time between two looks that counts at most: in a longer one the job was stopped."""
_DEADLOCK = 1 / 6
"""Part of the deadline after which ranks that all wait are given up."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Position:
    """Where a rank is.

    Args:
        waits_for: what it waits for from other ranks; empty: nothing.
        place: the line that its script is at; empty: it runs none.
        stacks: of all its threads, the script's first.
        cpu_s: processor time of its processes so far.
        num_blocks: blocks read from and written to disks so far.
    """

    waits_for: str
    place: str
    stacks: tuple[str, ...]
    cpu_s: float
    num_blocks: int


@dataclass(frozen=True, slots=True, kw_only=True)
class HangStatus:
    """What a look found.

    Args:
        waits_s: the longest wait that somebody should hear of; 0: none.
        waiting: the rank that waits so long.
        hangs: nothing will come of this job.
    """

    waits_s: float = 0.0
    waiting: int = -1
    hangs: bool = False


class HangDetector:
    """The judge of one job.

    Args:
        num_ranks: of the job.
        deadline_s: seconds for which all ranks may stand still while one waits for others.
    """

    def __init__(self, num_ranks: int, deadline_s: float) -> None:
        self._num_ranks = num_ranks
        self._deadline_s = deadline_s
        self._patience_s = min(_PATIENCE_S, _DEADLOCK * deadline_s / 2)
        self._looked_s = 0.0
        self._clock_s = 0.0
        """Time that the job had, without that in which it was stopped."""
        self._last: dict[int, tuple[Position, float]] = {}
        self._since_s: dict[int, float] = {}

    def look(self, positions: Mapping[int, Position], now_s: float) -> HangStatus:
        """Judge where the ranks are that have answered since the last look."""
        self._clock_s += min(now_s - self._looked_s, _LONGEST_LOOK_S)
        self._looked_s, now_s = now_s, self._clock_s
        for rank, position in positions.items():
            before = self._last.get(rank)
            if before is None or _worked(before[0], position, now_s - before[1]):
                self._since_s[rank] = now_s
            self._last[rank] = position, now_s
        still = {rank: now_s - since_s for rank, since_s in self._since_s.items()}
        scripts = [rank for rank, position in positions.items() if position.place and position.waits_for]
        waiting = max(scripts, key=still.__getitem__, default=None)
        if waiting is None:
            return HangStatus()
        all_wait = len(positions) == self._num_ranks and all(each.waits_for for each in positions.values())
        limit_s = self._deadline_s * (_DEADLOCK if all_wait else 1.0)
        hangs = len(still) == self._num_ranks and min(still.values()) >= limit_s
        if still[waiting] < self._patience_s and not hangs:
            return HangStatus()
        self._patience_s = 2 * still[waiting]
        return HangStatus(waits_s=still[waiting], waiting=waiting, hangs=hangs)


def _worked(before: Position, now: Position, seconds: float) -> bool:
    return (
        before.stacks[:1] != now.stacks[:1]
        or before.waits_for != now.waits_for
        or before.num_blocks != now.num_blocks
        or now.cpu_s - before.cpu_s > _BUSY * seconds
    )
