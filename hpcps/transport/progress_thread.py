"""The progress thread, the only thread of a rank that calls MPI.

It runs the queued functions, polls the transport, and backs off while nothing happens.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable

from hpcps.transport.wakeup import WakeupPipe

__all__ = ["Backoff", "ProgressThread"]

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
MPI may have queued a message that it has reported as sent, and only a poll passes that on.
"""
_WAKEUP_GROWTH = 8.0
"""With nothing in flight; otherwise the sleep doubles. Each empty poll interrupts the training thread."""
_IDLE_GROWTH = 1.02
"""Slow growth, so that a one-second pause adds only a few milliseconds of latency."""


class ProgressThread:
    """Runs functions on a dedicated thread. Any thread may queue them.

    Args:
        name: thread name, for stack dumps.
        wakeup: wakes the thread.
        advance: polls, and sleeps if that finds nothing, unless its argument says that a function has just run.

    Attributes:
        calls: the queued functions, each with its condition or None.
        waiting: those whose condition is being polled.
    """

    def __init__(self, name: str, wakeup: WakeupPipe, advance: Callable[[bool], None]) -> None:
        self.calls: deque[tuple[Callable[[], None], Callable[[], bool] | None]] = deque()
        self.waiting: list[tuple[Callable[[], None], Callable[[], bool]]] = []
        self._wakeup = wakeup
        self._advance = advance
        self._is_stopping = False
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self, on_error: Callable[[BaseException], None]) -> None:
        """Start the thread. It exits after it has passed an exception to ``on_error``."""
        self._on_error = on_error
        self._thread.start()

    def call(self, function: Callable[[], None], *, when: Callable[[], bool] | None = None) -> None:
        """See `Transport.call`."""
        self.calls.append((function, when))
        self._wakeup.notify()

    def stop(self, timeout_s: float) -> bool:
        """Stop after the queued functions; return False if the thread hangs."""
        self._is_stopping = True
        self.call(lambda: None)  # keeps the thread from going to sleep
        if self._thread.is_alive() and threading.current_thread() is not self._thread:
            self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _run(self) -> None:
        try:
            while not self._is_stopping or self.calls or self.waiting:
                has_run = bool(self.calls)
                while self.calls:
                    function, when = self.calls.popleft()
                    if when is None:
                        function()
                    else:
                        self.waiting.append((function, when))
                for ready in [each for each in self.waiting if each[1]()]:
                    self.waiting.remove(ready)
                    ready[0]()
                    has_run = True
                self._advance(has_run)
        except BaseException as error:  # the main thread must learn of every failure
            self._on_error(error)


class Backoff:
    """Sleep schedule of an adaptive polling loop.

    Args:
        longest_s: longest sleep of a rank that is not idle.

    Attributes:
        has_wakeups: every arrival triggers a wakeup, so polling for arrivals is unnecessary.
    """

    def __init__(self, longest_s: float) -> None:
        self._longest_s = longest_s
        self.has_wakeups = False
        self._polls = 0
        self._sleep_s = _FIRST_S

    @property
    def _free_polls(self) -> int:
        return 0 if self.has_wakeups else _FREE_POLLS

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
            longest_s = _WAKEUP_INFLIGHT_S if has_inflight else _WAKEUP_LONGEST_S
            growth = 2.0 if has_inflight else _WAKEUP_GROWTH
            return min(_WAKEUP_FIRST_S * growth ** min(self._polls - self._free_polls - 1, 7), longest_s)
        if self._polls > _IDLE_AFTER and not has_inflight:
            self._sleep_s = min(self._sleep_s * _IDLE_GROWTH, _LONGEST_IDLE_S)
        else:
            self._sleep_s = min(self._sleep_s * _GROWTH, _BUSY_S if needs_polling or has_inflight else self._longest_s)
        return self._sleep_s
