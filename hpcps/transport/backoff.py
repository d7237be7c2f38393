"""How long the communication thread sleeps between two looks: nothing while work comes, longer and longer after."""

from __future__ import annotations

__all__ = ["Backoff"]

_FREE_POLLS = 15
"""Looks without sleep after the last progress; measured: keeps round trips on one node below 100 us."""
_FIRST_S = 20e-6
_GROWTH = 1.3
_BUSY_S = 200e-6
"""Longest sleep while operations are under way; measured: below it the script's own thread loses the interpreter."""
_IDLE_AFTER = 400
"""Looks without progress, half a second, after which a rank counts as idle."""
_LONGEST_IDLE_S = 0.010
"""An idle rank's sleep grows to this: the first message after a long silence is late by as much, and no other."""
_FIRST_RUNG_S, _MOVING_RUNG_S, _LONGEST_RUNG_S = 0.001, 0.010, 0.1
"""Sleep where a bell rings for all that comes, doubled each time. The first are short: MPI may take something in by the
very call that says there is nothing, and no bell rings for that again."""
_IDLE_GROWTH = 1.02
"""Slow, so that a pause of a second costs no more than a few milliseconds at its end."""


class Backoff:
    """Sleep of an adaptive polling loop.

    Args:
        longest_s: longest sleep of a working rank.
        is_rung: a bell rings for all that comes, so nobody has to look for it.
    """

    def __init__(self, longest_s: float, *, is_rung: bool = False) -> None:
        self._longest_s = longest_s
        self._is_rung = is_rung
        self._free_polls = 0 if is_rung else _FREE_POLLS
        self._polls = 0
        self._sleep_s = _FIRST_S

    def reset(self) -> None:
        """A look found something to do."""
        self._polls, self._sleep_s = 0, _FIRST_S

    def look_again(self) -> None:
        """The bell rang."""
        self._polls = min(self._polls, max(0, self._free_polls - 1))

    def next_s(self, *, under_way: bool, moving: bool) -> float:
        """Seconds to sleep after a look that found nothing to do.

        Args:
            under_way: operations are waiting for the other side, so each look may be what moves them.
            moving: data is on its way, however long that takes: this rank never counts as idle.
        """
        self._polls += 1
        if self._polls <= self._free_polls:
            return 0.0
        if self._is_rung and not under_way:
            longest_s = _MOVING_RUNG_S if moving else _LONGEST_RUNG_S
            return min(_FIRST_RUNG_S * 2.0 ** min(self._polls - self._free_polls - 1, 7), longest_s)
        if self._polls > _IDLE_AFTER and not moving:
            self._sleep_s = min(self._sleep_s * _IDLE_GROWTH, _LONGEST_IDLE_S)
        else:
            self._sleep_s = min(self._sleep_s * _GROWTH, _BUSY_S if under_way or moving else self._longest_s)
        return self._sleep_s
