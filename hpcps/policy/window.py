"""Decides when a server closes an aggregation window. The caller supplies the time.

The rules, in order:

1. A window closes when all live groups have pushed.
2. It closes with a quorum at the deadline, or when one of its groups pushes again.
3. It never closes while unprocessed frames are queued, because they may be the missing pushes.
4. If a group's next push is blocked on this window and nothing arrives for many steps of the slowest group, the window
   closes without a quorum. This resolves groups that wait for each other in the windows of different shards. A window
   of changes always counts as blocking: its groups wait for the response, while another may wait in a collective.

Groups keep stepping after they push a change from local steps, and one that merges a response without the others'
changes lags a period behind them. Without a configured deadline, such a window therefore stays open for a grace period.

The deadline is the median arrival offset plus k times the spread:

- The spread is the median absolute deviation, but at least a fraction of the median and a millisecond. Otherwise
  regular arrivals would race with their own deadline.
- k is ``window.mad_k`` while nearly all pushes arrive in time.
- If more than a few arrive slightly later, k grows to cover the last of them, by a factor of up to ``WIDEST``.
  Otherwise they would be decayed to save a wait shorter than their own jitter. Offsets are recorded even after the
  window has closed, so they do not depend on the deadline, which narrows again when late arrivals leave the history.
- The deadline never exceeds a step, because the first group pushes again by then. The offsets include late arrivals, so
  their median alone could make all groups wait for a straggler.
"""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass

from hpcps.core.config import WindowConfig

__all__ = ["WindowDecision", "WindowFacts", "WindowPolicy"]

ROUNDING = 1e-9
"""Tolerance when rounding up a quorum, so that 0.1 of 30 groups is 3, not 4."""

SPREAD_FRAC = 0.05
"""Minimum spread of arrivals, as a fraction of their median."""

SPREAD_S = 0.001
"""Minimum spread in seconds: about the longest sleep of a progress thread."""

WIDEST = 4.0
"""Largest k, in units of ``window.mad_k``."""

FEW_LATE_FRAC = 0.05
"""Fraction of arrivals that may miss the deadline before it is widened."""

GRACE_FRAC = 0.75
"""The part of the allowed delay for which a window of changes waits; the rest is for the push and the response."""

STUCK_STEPS = 10
"""Steps of the slowest group after which no further push is expected."""

STUCK_S = 5.0
"""Lower bound on that timeout: a busy host can delay a healthy rank for this long."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WindowFacts:
    """State of one shard's open window.

    Args:
        num_arrived: number of groups whose push is in the window.
        num_live: number of groups that are still pushing.
        opened_s: time of the first push, on the clock of ``now_s``.
        now_s: current time.
        offsets_s: past arrival times, each relative to the opening of its window.
        step_s: median step time of the groups; 0: unknown.
        slowest_s: step time of the slowest live group.
        num_queued: number of frames received but not yet processed.
        lapped: a group in the window has its next push waiting.
        is_change: the pushes are changes from local steps, so that a step here is a period.
        num_ahead: live groups whose push of this round was in an earlier window.
    """

    num_arrived: int
    num_live: int
    opened_s: float
    now_s: float
    offsets_s: tuple[float, ...] = ()
    step_s: float = 0.0
    slowest_s: float = 0.0
    num_queued: int = 0
    lapped: bool = False
    is_change: bool = False
    num_ahead: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class WindowDecision:
    """Whether to close the window now.

    Args:
        close: apply the window's pushes; the next push opens a new window.
        deadline_s: when to call the policy again, on the clock of the facts; None: at the next arrival.
    """

    close: bool
    deadline_s: float | None


class WindowPolicy:
    """Closes windows by the rules in the module docstring; ``max_delay_frac`` is that of `MergeConfig`."""

    def __init__(self, config: WindowConfig, *, max_delay_frac: float = 1.0) -> None:
        self._config = config
        self._max_delay_frac = max_delay_frac

    def decide(self, facts: WindowFacts) -> WindowDecision:
        """Evaluate one window. Call this after every arrival, after a group leaves, and at the deadline."""
        arrived = facts.num_arrived
        waits = self._config.deadline != "none"
        # A group that is ahead may itself wait for the late one: to regroup or, without a delay, for another shard.
        # Only the short grace period is therefore spent on its next push.
        live = facts.num_live - (facts.num_ahead if facts.is_change and (waits or not self._max_delay_frac) else 0)
        if arrived == 0:
            return WindowDecision(close=False, deadline_s=None)
        if arrived >= live:
            return WindowDecision(close=True, deadline_s=None)
        quorum = min(live, max(1, math.ceil(self._config.quorum_frac * live - ROUNDING))) if waits else 1
        due_s = self._due_s(facts)
        stuck_s = facts.opened_s + _stuck_s(facts) if facts.lapped or facts.is_change else math.inf
        close = facts.now_s >= stuck_s or (facts.now_s >= due_s and arrived >= quorum)
        if close and facts.num_queued:  # they may belong to this window
            return WindowDecision(close=False, deadline_s=facts.now_s)
        ahead = [] if close else [at_s for at_s in (due_s, stuck_s) if facts.now_s < at_s < math.inf]
        return WindowDecision(close=close, deadline_s=min(ahead, default=None))

    def _due_s(self, facts: WindowFacts) -> float:
        """Return the time from which the window may close with a quorum."""
        if self._config.deadline != "none":
            return facts.opened_s + (0.0 if facts.lapped else self._wait_s(facts))
        if facts.is_change:
            return facts.opened_s + (GRACE_FRAC * self._max_delay_frac * facts.step_s or _stuck_s(facts))
        return facts.opened_s

    def _wait_s(self, facts: WindowFacts) -> float:
        """Return the time from opening to the deadline."""
        config = self._config
        offsets_s = facts.offsets_s
        if config.deadline == "fixed" or len(offsets_s) < config.min_history:
            return config.fixed_s
        median_s = statistics.median(offsets_s)
        mad_s = statistics.median(abs(offset - median_s) for offset in offsets_s)
        spread_s = max(mad_s, SPREAD_FRAC * median_s, SPREAD_S)
        longest_s = max(facts.step_s, SPREAD_S) if facts.step_s > 0 else math.inf
        narrow_s = max(median_s + config.mad_k * spread_s, SPREAD_S)
        widest_s = min(median_s + WIDEST * config.mad_k * spread_s, longest_s)
        near_s = [offset for offset in offsets_s if narrow_s < offset <= widest_s]
        if len(near_s) > FEW_LATE_FRAC * len(offsets_s):
            return max(near_s)
        return min(narrow_s, longest_s)


def _stuck_s(facts: WindowFacts) -> float:
    return max(STUCK_STEPS * facts.slowest_s, STUCK_S)
