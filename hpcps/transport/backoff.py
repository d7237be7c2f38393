"""Sleep time of the progress thread between polls: zero while work arrives, then exponential backoff."""

from __future__ import annotations

__all__ = ["Backoff", "wakeup_timeout_s"]

_FREE_POLLS = 15
"""Polls without sleep after the last progress; measured to keep intra-node round trips below 100 us."""
_FIRST_S = 20e-6
_GROWTH = 1.3
_BUSY_S = 200e-6
"""Longest sleep with operations in flight; measured: shorter sleeps starve the training thread of the GIL."""
_IDLE_AFTER = 400
"""Polls without progress (half a second) after which a rank counts as idle."""
_LONGEST_IDLE_S = 0.010
"""Longest sleep of an idle rank. Only the first message after a long pause is delayed by this much."""
_WAKEUP_FIRST_S, _WAKEUP_INFLIGHT_S, _WAKEUP_LONGEST_S = 0.001, 0.010, 0.1
"""Sleep bounds when every arrival triggers a wakeup; the sleep grows each time. The first sleeps are short because
MPI may receive a message inside the very call that reports none, and no second wakeup follows.
"""
_WAKEUP_GROWTH = 8.0
"""With nothing in flight; otherwise the sleep doubles. Each empty poll interrupts the training thread."""
_IDLE_GROWTH = 1.02
"""Slow growth, so that a one-second pause adds only a few milliseconds of latency."""


def wakeup_timeout_s(*, has_inflight: bool) -> float:
    """Return the longest sleep of a rank that every arrival wakes."""
    return _WAKEUP_INFLIGHT_S if has_inflight else _WAKEUP_LONGEST_S


class Backoff:
    """Sleep schedule of an adaptive polling loop.

    Args:
        longest_s: longest sleep of a rank that is not idle.
        has_wakeups: every arrival triggers a wakeup, so polling for arrivals is unnecessary.
    """

    def __init__(self, longest_s: float, *, has_wakeups: bool = False) -> None:
        self._longest_s = longest_s
        self.has_wakeups = has_wakeups
        self._free_polls = 0 if has_wakeups else _FREE_POLLS
        self._polls = 0
        self._sleep_s = _FIRST_S

    def reset(self) -> None:
        """Record a poll that made progress."""
        self._polls = 0
        self._sleep_s = _FIRST_S

    def on_wakeup(self) -> None:
        """Record a wakeup."""
        self._polls = min(self._polls, max(0, self._free_polls - 1))

    def next_s(self, *, needs_polling: bool, has_inflight: bool) -> float:
        """Return the seconds to sleep after a poll without progress.

        Args:
            needs_polling: some operations advance only when they are polled.
            has_inflight: data is in flight, so the rank never counts as idle.
        """
        self._polls += 1
        if self._polls <= self._free_polls:
            return 0.0
        if self.has_wakeups and not needs_polling:
            longest_s = wakeup_timeout_s(has_inflight=has_inflight)
            growth = 2.0 if has_inflight else _WAKEUP_GROWTH
            return min(_WAKEUP_FIRST_S * growth ** min(self._polls - self._free_polls - 1, 7), longest_s)
        if self._polls > _IDLE_AFTER and not has_inflight:
            self._sleep_s = min(self._sleep_s * _IDLE_GROWTH, _LONGEST_IDLE_S)
        else:
            self._sleep_s = min(self._sleep_s * _GROWTH, _BUSY_S if needs_polling or has_inflight else self._longest_s)
        return self._sleep_s
