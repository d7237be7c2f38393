"""How long a worker waits for the answer to its own push, where groups do not wait for each other. Pure.

With the answer the next gradient is computed on parameters that have the last one in them: the model trains much
better. Without it the exchange is hidden behind the next step. So a worker waits for a part of a step at most, and
where that was in vain it tries again only after twice as many steps each time.
"""

from __future__ import annotations

import statistics
from collections import deque

__all__ = ["PullWait", "wait_limit_s"]

_STEPS = 9
"""Steps whose median says what one takes."""
_MOST_SKIPPED = 64
_CHEAP_FRAC = 0.05
"""Of a step: a wait that is no longer costs little throughput."""


def wait_limit_s(part: float, most_s: float, step_s: float) -> float:
    """The longest wait after a step of some seconds; the other arguments are those of `PullWait`."""
    return min(part * step_s, max(most_s, _CHEAP_FRAC * step_s)) if most_s else part * step_s


class PullWait:
    """That of one worker.

    Args:
        part: of a step, 0 or more.
        most_s: bounds that wait too, unless it is cheap; 0: it does not.
    """

    def __init__(self, part: float, most_s: float = 0.0) -> None:
        self._part, self._most_s = part, most_s
        self._steps_s: deque[float] = deque(maxlen=_STEPS)
        self._before_s: float | None = None
        self._skip = self._left = 0

    def limit_s(self, now_s: float) -> float:
        """Seconds to wait at the end of a step, 0 for not at all."""
        if self._before_s is not None:
            self._steps_s.append(now_s - self._before_s)
        self._before_s = now_s
        if self._left:
            self._left -= 1
            return 0.0
        return wait_limit_s(self._part, self._most_s, statistics.median(self._steps_s)) if self._steps_s else 0.0

    def note(self, came: bool) -> None:
        """The answer came in that time, or did not."""
        self._skip = 0 if came else min(_MOST_SKIPPED, max(1, 2 * self._skip))
        self._left = self._skip
