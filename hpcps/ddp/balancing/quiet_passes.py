"""Lets the workers of a steady, equally split job skip most agreements, which cost short steps several percent.

Timing and the reports to the coordinator continue, so a worker that becomes slow is found as soon as ever. Its batch
shrinks at the next agreement. The workers fix the number of quiet passes together, and none ends them alone.
"""

from __future__ import annotations

import time

from hpcps.ddp.loss.weights import Floats

__all__ = ["QuietPasses"]

_NUM_STEADY = 8
"""Steady agreements in a row before the first quiet passes."""
_MAX_PASSES = 16
_MAX_QUIET_S = 0.5
"""Quiet passes last about this long at most, so long steps have none."""


class QuietPasses:
    """One worker's count of the backward passes that need no agreement.

    Attributes:
        num_left: those that are still to come.
    """

    def __init__(self) -> None:
        self.num_left = 0
        self._num_steady = 0
        self._num_passes = 0
        self._offered_s = time.monotonic()

    def offer(self, *, limit: float) -> float:
        """Return how many passes this worker could skip after the current one, which is at most ``limit``."""
        last_s = self._offered_s
        self._offered_s = time.monotonic()
        pass_s = (self._offered_s - last_s) / (1 + self._num_passes)
        self._num_passes = 0
        return max(0, min(limit, _MAX_PASSES, _MAX_QUIET_S // max(pass_s, 1e-6)))

    def agree(self, offers: Floats, *, is_steady: bool) -> None:
        """Begin quiet passes if all workers have offered some in several agreements."""
        self._num_steady = self._num_steady + 1 if is_steady else 0
        self.num_left = int(offers.min()) if self._num_steady >= _NUM_STEADY else 0

    def take(self) -> None:
        """Count a quiet pass."""
        self.num_left -= 1
        self._num_passes += 1
