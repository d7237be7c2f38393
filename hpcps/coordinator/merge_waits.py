"""Learns from the groups' waits that a period is too short. Links are probed only briefly, and may slow down later.

With local steps, a group waits only if the response to its change is overdue. The waits are summed over `_NUM_PERIODS`
periods. If the longest sum costs more than the extra steps of twice the period would, the least period doubles. The
next measurement is then ignored, because the links still carry the backlog. The least period never falls again.
"""

from __future__ import annotations

from collections import defaultdict

from hpcps.core.layout import Grouping
from hpcps.policy.local_steps import needs_longer_period

__all__ = ["MergeWaits"]

_NUM_PERIODS = 2
"""Periods in one measurement. The first period of a grouping has no response to wait for."""


class MergeWaits:
    """The workers' waits for the responses to their changes.

    Attributes:
        least_period: the shortest period that has not been found too short.
    """

    def __init__(self) -> None:
        self.least_period = 0
        self._waits_s: dict[int, float] = defaultdict(float)
        self._grouping: Grouping | None = None
        self._since_step = 0
        self._has_backlog = False
        """The links still carry changes of the period that was too short."""

    def record(self, rank: int, seconds: float) -> None:
        """Record a worker's wait."""
        if seconds:
            self._waits_s[rank] += seconds

    def is_due(self, grouping: Grouping, *, step: int) -> bool:
        """Return whether a measurement is complete at this step of a grouping."""
        if grouping is not self._grouping:
            self._restart(grouping, step)
        return grouping.period > 0 and step >= self._since_step + _NUM_PERIODS * grouping.period

    def judge(self, grouping: Grouping, *, step: int, step_s: float) -> bool:
        """End the measurement, given the compute time of a step, and return whether ``least_period`` has grown."""
        wait_frac = max(self._waits_s.values(), default=0.0) / ((step - self._since_step) * step_s)
        self._restart(grouping, step)
        is_short = needs_longer_period(len(grouping.groups), grouping.period, wait_frac=wait_frac)
        self._has_backlog = is_short and not self._has_backlog
        if self._has_backlog:
            self.least_period = 2 * grouping.period
        return self._has_backlog

    def _restart(self, grouping: Grouping, step: int) -> None:
        self._grouping = grouping
        self._since_step = step
        self._waits_s.clear()
