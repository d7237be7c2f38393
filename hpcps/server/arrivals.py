"""Arrival statistics of a server: the step time of each group, and the outcome of its pushes.

This module makes no decisions: the window policy reads the step times, and logs and reports read the counts.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

__all__ = ["GroupCounts", "StepTimes"]

_HISTORY = 9
"""Push intervals in a group's median, so a change of speed shows after five."""
_GROUPS_PER_PUSH = 32


@dataclass(slots=True)
class StepTimes:
    """Seconds between consecutive pushes of one shard, per group."""

    _seen_s: dict[int, float] = field(default_factory=dict)
    _steps_s: dict[int, deque[float]] = field(default_factory=dict)
    _medians_s: dict[int, float] = field(default_factory=dict)
    _summary: tuple[float, float] = (0.0, 0.0)
    _summary_pushes: int = 0
    """Further pushes for which `recent` may return that summary."""

    def note_push(self, group: int, *, now_s: float) -> None:
        """Record the arrival of a group's next push."""
        self._summary_pushes -= 1
        before_s = self._seen_s.get(group)
        self._seen_s[group] = now_s
        if before_s is not None:
            self._steps_s.setdefault(group, deque(maxlen=_HISTORY)).append(now_s - before_s)
            self._medians_s[group] = statistics.median(self._steps_s[group])

    def of(self, groups: Iterable[int]) -> tuple[float, float]:
        """Return the median and the maximum step time of these groups, in seconds; zeros if none is known yet."""
        known_s = [self._medians_s[group] for group in groups if group in self._medians_s]
        return (statistics.median(known_s), max(known_s)) if known_s else (0.0, 0.0)

    def recent(self, groups: Iterable[int]) -> tuple[float, float]:
        """Like `of`, but with many groups only once in several pushes, so that a push has a constant cost."""
        if self._summary_pushes <= 0:
            self._summary, self._summary_pushes = self.of(groups), len(self._steps_s) // _GROUPS_PER_PUSH
        return self._summary


@dataclass(slots=True, kw_only=True)
class GroupCounts:
    """The outcomes of one group's pushes, one per shard and step.

    Args:
        used: admitted to a window with full weight.
        decayed: admitted with reduced weight.
        dropped: rejected for exceeding the staleness cap.
        late: admitted, but after the window of their own step had closed.
        dropped_in_a_row: consecutive drops since the last admitted push.
    """

    used: int = 0
    decayed: int = 0
    dropped: int = 0
    late: int = 0
    dropped_in_a_row: int = 0

    def admit(self, factor: float, *, late: bool) -> None:
        """Count a push that was admitted with this factor on its weight."""
        if factor < 1:
            self.decayed += 1
        else:
            self.used += 1
        self.late += late
        self.dropped_in_a_row = 0

    def drop(self) -> int:
        """Count a dropped push, and return the number of consecutive drops."""
        self.dropped += 1
        self.dropped_in_a_row += 1
        return self.dropped_in_a_row
