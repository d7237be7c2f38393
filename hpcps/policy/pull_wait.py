"""Decides how long a worker waits for the pull response to its own push in async and hybrid mode.

With the response, the next gradient is computed on parameters that include the previous one, and the model trains much
better. Without it, communication overlaps with the next step. A worker therefore waits for at most a fraction of a
step, and backs off exponentially after a timeout.
"""

from __future__ import annotations

import statistics
from collections import deque

__all__ = ["PullWait", "wait_limit_s"]

_STEPS = 9
"""Number of recent steps in the median step time."""
_MAX_SKIPPED = 64
"""Upper bound on the backoff: steps without a wait after repeated timeouts."""
_CHEAP_FRAC = 0.05
"""A wait up to this fraction of a step costs little throughput."""


def wait_limit_s(wait_frac: float, max_wait_s: float, step_s: float) -> float:
    """Return the longest wait after a step of ``step_s`` seconds; see `PullWait` for the other arguments."""
    return min(wait_frac * step_s, max(max_wait_s, _CHEAP_FRAC * step_s)) if max_wait_s else wait_frac * step_s


class PullWait:
    """The pull wait of one worker.

    Args:
        wait_frac: longest wait as a fraction of a step, 0 or more.
        max_wait_s: also limits the wait, but not below 5 % of a step; 0: no limit.
    """

    def __init__(self, wait_frac: float, max_wait_s: float = 0.0) -> None:
        self._wait_frac = wait_frac
        self._max_wait_s = max_wait_s
        self._steps_s: deque[float] = deque(maxlen=_STEPS)
        self._before_s: float | None = None
        self._skip = self._left = 0

    def limit_s(self, now_s: float) -> float:
        """Return how long to wait at the end of this step; 0: do not wait."""
        if self._before_s is not None:
            self._steps_s.append(now_s - self._before_s)
        self._before_s = now_s
        if self._left:
            self._left -= 1
            return 0.0
        if not self._steps_s:
            return 0.0
        return wait_limit_s(self._wait_frac, self._max_wait_s, statistics.median(self._steps_s))

    def note(self, came: bool) -> None:
        """Record whether the response arrived in time."""
        self._skip = 0 if came else min(_MAX_SKIPPED, max(1, 2 * self._skip))
        self._left = self._skip
