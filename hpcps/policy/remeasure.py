"""Decides when to remeasure the links of the two-hop exchange. Measuring pauses training, so it has a time budget.

The rounds of training show for free when a measurement may be worthwhile. A link change affects both the duration of
the exchange and the wait for it after backward. Either one alone also varies with the local batch sizes, so both must
move in the same direction. TCP and other programs cause such changes for a few rounds too, so a change must last until
it has added up to the duration of a measurement. The interval between measurements is a multiple of that duration,
which bounds their cost. A change that backward hides goes unnoticed, but then no step waits for it.
"""

from __future__ import annotations

import statistics
from collections import deque
from typing import NamedTuple

__all__ = ["RoundTimes", "RemeasureLinks"]

KEPT_ROUNDS = 5
"""Rounds whose median times are compared, so that one slow round does not look like a change of a link."""
WAIT_STEP_FRAC = 0.1
"""Minimum change in the wait, as a fraction of a step."""
TRANSFER_FACTOR = 1.25
"""Minimum factor by which the duration of the exchange must change."""
SHORTEST_INTERVAL, LONGEST_INTERVAL = 10.0, 400.0
"""Interval between measurements, in multiples of a measurement's duration. After the longest, links are remeasured
even without a symptom, provided that steps wait for the exchange.
"""


class RoundTimes(NamedTuple):
    """Times of one gradient: from the last member's first chunk to the sum, from its last chunk, and the step."""

    transfer_s: float
    wait_s: float
    step_s: float


class RemeasureLinks:
    """Compares the latest rounds with the first rounds after the last change."""

    def __init__(self) -> None:
        self._rounds: deque[RoundTimes] = deque(maxlen=KEPT_ROUNDS)
        self._before: RoundTimes | None = None
        self._measured_s = self._cost_s = 0.0
        self._changed_s = 0.0
        """The sum of the changes in the wait, over the consecutive rounds that show a change."""

    def note_measured(self, *, now_s: float, cost_s: float) -> None:
        """Record a link measurement."""
        self._measured_s = now_s
        self._cost_s = cost_s
        self.note_plan()

    def note_plan(self) -> None:
        """Discard earlier rounds, because the exchange plan has changed."""
        self._rounds.clear()
        self._before = None

    def decide(self, times: RoundTimes, *, now_s: float) -> bool:
        """Record a round and return True if the links should be remeasured."""
        self._rounds.append(times)
        if len(self._rounds) < KEPT_ROUNDS:
            return False
        now = RoundTimes(*map(statistics.median, zip(*self._rounds, strict=True)))
        before = self._before = self._before or now
        elapsed = (now_s - self._measured_s) / max(self._cost_s, 1e-9)
        if elapsed >= LONGEST_INTERVAL and now.wait_s > WAIT_STEP_FRAC * now.step_s:
            return True
        longer, shorter = (now, before) if now.wait_s > before.wait_s else (before, now)
        change_s = longer.wait_s - shorter.wait_s
        has_wait_changed = change_s > WAIT_STEP_FRAC * min(now.step_s, before.step_s)
        has_transfer_changed = longer.transfer_s > TRANSFER_FACTOR * shorter.transfer_s
        self._changed_s = self._changed_s + change_s if has_wait_changed and has_transfer_changed else 0.0
        return self._changed_s > self._cost_s and elapsed >= SHORTEST_INTERVAL
