"""Detects a hung job from periodic polls of its ranks.

A rank is stalled while its script stays at one line and its processes use no CPU and do no disk I/O. If all ranks wait
for each other, the job is deadlocked. A rank that is stalled elsewhere, in an upload or a debugger, gets more time.
While any rank is working, the others may wait indefinitely.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

__all__ = ["Position", "HangDetector", "HangStatus"]

_BUSY = 0.05
"""CPU utilization above which a process counts as working; a waiting process uses a tenth of this."""
_FIRST_REPORT_S = 30.0
"""The first wait that is reported; each later report requires twice the previous wait."""
_MAX_POLL_GAP_S = 10.0
"""Longest interval between polls that is counted; a longer one means that the job was suspended."""
_DEADLOCK = 1 / 6
"""Fraction of the deadline after which a job in which all ranks wait counts as deadlocked."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Position:
    """What a rank is doing at one poll.

    Args:
        waits_for: what it is waiting for from other ranks; empty: nothing.
        place: the current line of its script; empty: it runs no script.
        stacks: stack traces of all its threads, the script's thread first.
        cpu_s: cumulative CPU time of its processes.
        num_blocks: cumulative disk blocks read and written.
        stack_id: checksum of the script's stack, which stands for it in comparisons; 0: compare the text.
    """

    waits_for: str
    place: str
    stacks: tuple[str, ...]
    cpu_s: float
    num_blocks: int
    stack_id: int = 0

    def after(self, before: Position | None, seconds: float) -> Position:
        """Drop the stacks if the rank has clearly worked since an earlier position: only a hang shows them."""
        return replace(self, stacks=()) if before is not None and _worked(before, self, 2 * seconds) else self


@dataclass(frozen=True, slots=True, kw_only=True)
class HangStatus:
    """The result of one poll.

    Args:
        waits_s: the longest wait, if it should be reported; otherwise 0.
        waiting: the rank with that wait.
        hangs: the job is hung.
    """

    waits_s: float = 0.0
    waiting: int = -1
    hangs: bool = False


class HangDetector:
    """The hang detector of one job.

    Args:
        num_ranks: world size.
        deadline_s: how long all ranks may be stalled while one of them waits for others.
    """

    def __init__(self, num_ranks: int, deadline_s: float) -> None:
        self._num_ranks = num_ranks
        self._deadline_s = deadline_s
        self._report_after_s = min(_FIRST_REPORT_S, _DEADLOCK * deadline_s / 2)
        self._polled_s = 0.0
        self._clock_s = 0.0
        """Elapsed time of the job, excluding suspensions."""
        self._last: dict[int, tuple[Position, float]] = {}
        self._since_s: dict[int, float] = {}

    def poll(self, positions: Mapping[int, Position], now_s: float, *, sees_all: bool = False) -> HangStatus:
        """Evaluate the positions of the ranks that have responded since the last poll.

        With ``sees_all`` every rank is connected, so one that has never responded is stalled.
        """
        self._clock_s += min(now_s - self._polled_s, _MAX_POLL_GAP_S)
        self._polled_s, now_s = now_s, self._clock_s
        for rank, position in positions.items():
            before = self._last.get(rank)
            if before is None or _worked(before[0], position, now_s - before[1]):
                self._since_s[rank] = now_s
            self._last[rank] = position, now_s
        stalled_s = {rank: now_s - since_s for rank, since_s in self._since_s.items()}
        scripts = [rank for rank, position in positions.items() if position.place and position.waits_for]
        waiting = max(scripts, key=stalled_s.__getitem__, default=None)
        if waiting is None:
            return HangStatus()
        all_wait = len(positions) == self._num_ranks and all(each.waits_for for each in positions.values())
        limit_s = self._deadline_s * (_DEADLOCK if all_wait else 1.0)
        hangs = (sees_all or len(stalled_s) == self._num_ranks) and min(stalled_s.values()) >= limit_s
        if stalled_s[waiting] < self._report_after_s and not hangs:
            return HangStatus()
        self._report_after_s = 2 * stalled_s[waiting]
        return HangStatus(waits_s=stalled_s[waiting], waiting=waiting, hangs=hangs)


def _worked(before: Position, now: Position, seconds: float) -> bool:
    return (
        (before.stack_id or before.stacks[:1]) != (now.stack_id or now.stacks[:1])
        or before.waits_for != now.waits_for
        or before.num_blocks != now.num_blocks
        or now.cpu_s - before.cpu_s > _BUSY * seconds
    )
