"""When the links of the two-hop exchange are measured again. A measurement stops training, so it has a budget.

A link that changed shows in two ways at once: the exchange takes another time, and so does the wait for it after
backward. Either alone also changes with the local batch sizes.
"""

from __future__ import annotations

import statistics
from collections import deque
from dataclasses import dataclass

__all__ = ["RoundTimes", "RemeasureLinks"]

KEPT_ROUNDS = 5
WAIT_STEP_FRAC = 0.1
"""Least change of the wait, as a part of a step."""
TRANSFER_FACTOR = 1.25
"""Least change of the whole exchange."""
FIRST_REST, LONGEST_REST = 10.0, 400.0
"""Time between two measurements over the time of one: it doubles while they find nothing new. After the longest one
they are made without a sign, if steps wait for the exchange at all."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundTimes:
    """Seconds of one gradient: from the last member's first chunk to the sum, from its last chunk, and of the step."""

    transfer_s: float
    wait_s: float
    step_s: float


class RemeasureLinks:
    """Compares the last rounds with those after the last change."""

    def __init__(self) -> None:
        self._rounds: deque[RoundTimes] = deque(maxlen=KEPT_ROUNDS)
        self._before: RoundTimes | None = None
        self._measured_s = self._cost_s = 0.0
        self._rest = FIRST_REST

    @property
    def usual(self) -> RoundTimes | None:
        """Medians of the last rounds; None: there are too few under this plan."""
        if len(self._rounds) < KEPT_ROUNDS:
            return None
        transfer_s, wait_s, step_s = (
            statistics.median(getattr(each, name) for each in self._rounds)
            for name in ("transfer_s", "wait_s", "step_s")
        )
        return RoundTimes(transfer_s=transfer_s, wait_s=wait_s, step_s=step_s)

    def note_measured(self, *, now_s: float, cost_s: float, changed: bool) -> None:
        """The links were measured, and some rate is another one or not."""
        self._measured_s, self._cost_s = now_s, cost_s
        self._rest = FIRST_REST if changed else min(LONGEST_REST, 2 * self._rest)
        self.note_plan()

    def note_plan(self) -> None:
        """Another plan is in force, so earlier rounds say nothing."""
        self._rounds.clear()
        self._before = None

    def decide(self, times: RoundTimes, *, now_s: float) -> bool:
        """Take in a round; True if the links are to be measured."""
        self._rounds.append(times)
        now, before = self.usual, self._before
        if now is None:
            return False
        before = self._before = before or now
        rested = (now_s - self._measured_s) / max(self._cost_s, 1e-9)
        if rested >= LONGEST_REST and now.wait_s > WAIT_STEP_FRAC * now.step_s:
            return True
        change_s = now.wait_s - before.wait_s
        if abs(change_s) <= WAIT_STEP_FRAC * min(now.step_s, before.step_s):
            return False
        longer, shorter = (now, before) if change_s > 0 else (before, now)
        if longer.transfer_s <= TRANSFER_FACTOR * shorter.transfer_s:
            return False
        return rested >= self._rest
