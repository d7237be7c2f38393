"""Learns from the groups' waits that a period is too short. Links are probed only briefly, and may slow down later.

With local steps, a group waits only if the response to its change is overdue. The waits are summed over `_NUM_PERIODS`
periods. If the longest sum costs more than the extra steps of twice the period would, the least period doubles. The
next measurement is then ignored, because the links still carry the backlog. The least period never falls again.
"""

from __future__ import annotations

from collections import defaultdict

from hpcps.core.layout import Grouping
from hpcps.policy.local_steps import AUTO_PERIODS, step_factor

__all__ = ["MergeWaits"]

_NUM_PERIODS = 2
"""Periods in one measurement. The first period of a grouping has no response to wait for."""
_NOISE_FRAC = 0.02
"""Fraction of a step by which a measured wait must exceed the cost of a longer period; less may be noise."""


class MergeWaits:
    """The workers' waits for the responses to their changes.

    Attributes:
        least_period: the shortest period that has not been found too short.
    """

    def __init__(self) -> None:
        self.least_period = 0
        self._waits_s: dict[int, float] = defaultdict(float)
        self._compute_s: dict[int, float] = defaultdict(float)
        self._grouping: Grouping | None = None
        self._end_step = 0
        self._has_backlog = False
        """The links still carry changes of the period that was too short."""

    def record(self, rank: int, *, wait_s: float, compute_s: float) -> None:
        """Record a worker's wait, and the compute time of the same steps."""
        self._waits_s[rank] += wait_s
        self._compute_s[rank] += compute_s

    def has_grown(self, grouping: Grouping, *, step: int) -> bool:
        """End the measurement if it is complete at this step of a grouping; True if ``least_period`` has grown."""
        is_new = grouping is not self._grouping
        if not is_new and (step < self._end_step or not 0 < grouping.period <= AUTO_PERIODS[-1] // 2):
            return False
        wait_s, compute_s = (max(each.values(), default=0.0) for each in (self._waits_s, self._compute_s))
        self._waits_s, self._compute_s = defaultdict(float), defaultdict(float)
        self._grouping = grouping
        self._end_step = step + _NUM_PERIODS * grouping.period
        if is_new:
            return False
        now, doubled = (step_factor(len(grouping.groups), times * grouping.period) for times in (1, 2))
        self._has_backlog = wait_s > (doubled / now - 1 + _NOISE_FRAC) * compute_s and not self._has_backlog
        if self._has_backlog:
            self.least_period = 2 * grouping.period
        return self._has_backlog
