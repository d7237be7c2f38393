"""Decides in which steps a worker traces one micro-batch, because a side effect may begin after a warm-up.

A probe needs no lockstep, so each worker decides alone. What it finds starts a check on all workers.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable

__all__ = ["Probes"]

_FIRST_STEP = 8
_MIN_INTERVAL_STEPS = 16
_COST_FRAC = 0.002
"""Of the run's time, for recording. Dispatching the operators to Python costs about as much again."""


class Probes:
    """One worker's schedule: as often as the cost allows, and at least whenever the number of steps has doubled.

    Attributes:
        is_last_step: the training ends with the current step, which is therefore probed.
    """

    def __init__(self, *, clock: Callable[[], float] = time.monotonic) -> None:
        self.is_last_step = False
        self._clock = clock
        self._last_step = 0
        self._next_s = math.inf

    def take(self, step: int) -> bool:
        """Return whether a step is probed. Steps count from the first in which micro-batches may be reassigned."""
        is_affordable = step >= self._last_step + _MIN_INTERVAL_STEPS and self._clock() >= self._next_s
        if not (self.is_last_step or is_affordable or step >= max(_FIRST_STEP, 2 * self._last_step)):
            return False
        self._last_step = step
        return True

    def note_cost(self, seconds: float) -> None:
        """Record what a probe has added to its step."""
        self._next_s = self._clock() + seconds / _COST_FRAC
