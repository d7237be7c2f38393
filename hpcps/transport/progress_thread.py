"""The progress thread, the only thread of a rank that calls MPI.

Work is submitted as functions or as operations. An operation is a generator that yields whether it made progress. The
thread advances each operation, polls the transport, and backs off while nothing happens.
"""

from __future__ import annotations

import os
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Generator
from dataclasses import KW_ONLY, dataclass
from typing import TypeAlias

from hpcps.transport.wakeup import WakeupPipe

__all__ = ["Backoff", "Operation", "ProgressThread"]

Operation: TypeAlias = Generator[bool, None, None]
"""Yields True after progress, False while it waits."""
_URGENT_S = 0.05
"""Busy polling stops after this long without progress: the thread then waits for a straggler, which may need the core.
"""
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


@dataclass(eq=False, repr=False)
class ProgressThread:
    """Runs operations on a dedicated thread.

    Args:
        name: thread name, for stack dumps.
        poll: called in every iteration; returns whether it made progress.
        has_inflight: returns whether a transfer needs polling to advance.
        is_polled: returns whether an operation is in flight whose completion triggers no wakeup.
        is_urgent: returns whether to only yield the CPU between polls instead of sleeping.
        wake_interval_s: returns the least time between two wakeups by the network.
        wakeup: wakes the thread.
        backoff: its sleep schedule.
        on_error: called once with the exception of an operation or a poll; the thread then exits.
    """

    name: str
    poll: Callable[[], bool]
    _: KW_ONLY
    has_inflight: Callable[[], bool]
    is_polled: Callable[[], bool] = lambda: False
    is_urgent: Callable[[], bool] = lambda: False
    wake_interval_s: Callable[[], float] = lambda: 0.0
    wakeup: WakeupPipe
    backoff: Backoff
    on_error: Callable[[BaseException], None]

    def __post_init__(self) -> None:
        self._queue: queue.SimpleQueue[Operation] = queue.SimpleQueue()
        self._calls: deque[Callable[[], None]] = deque()
        self._woken_s = 0.0
        self._stopping = False
        self._thread = threading.Thread(target=self._run, name=self.name, daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def submit(self, operation: Operation) -> None:
        """Queue an operation. Operations start in submission order."""
        self._queue.put(operation)
        self.wakeup.notify()

    def call(self, function: Callable[[], None]) -> None:
        """Queue a non-blocking function. Functions run in submission order."""
        self._calls.append(function)
        self.wakeup.notify()

    def stop(self, timeout_s: float) -> bool:
        """Stop after the running operations; return False if the thread hangs."""
        self._stopping = True
        self.call(lambda: None)  # keeps the thread from going to sleep
        if self._thread.is_alive() and threading.current_thread() is not self._thread:
            self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _run(self) -> None:
        active: list[Operation] = []
        progressed_s = 0.0
        try:
            while not self._stopping or active or self._has_new():
                progressed = self._take_new(active)
                if active:
                    progressed |= _advance(active)
                if self.poll() or progressed:
                    self.backoff.reset()
                    progressed_s = time.monotonic()
                    continue
                if self.is_urgent() and time.monotonic() < progressed_s + _URGENT_S:
                    os.sched_yield()
                    continue
                needs_polling = bool(active) or self.is_polled()
                interval_s = 0.0 if needs_polling else self.wake_interval_s()
                sleep_s = self.backoff.next_s(needs_polling=needs_polling, has_inflight=self.has_inflight())
                if sleep_s > 0 and self._sleep(sleep_s, interval_s):
                    self.backoff.on_wakeup()
        except BaseException as error:  # the main thread must learn of every failure
            self.on_error(error)

    def _sleep(self, sleep_s: float, interval_s: float) -> bool:
        """Return whether a wakeup has ended the sleep. The network's wakeups are ``interval_s`` apart."""
        deaf_s = self._woken_s + interval_s - time.monotonic()
        is_woken = deaf_s > 0 and self.wakeup.wait(deaf_s, unless=self._has_new, hears_network=False)
        is_woken = is_woken or self.wakeup.wait(max(sleep_s, interval_s), unless=self._has_new)
        self._woken_s = time.monotonic()
        return is_woken

    def _has_new(self) -> bool:
        return bool(self._calls) or not self._queue.empty()

    def _take_new(self, active: list[Operation]) -> bool:
        progressed = False
        while self._calls:
            self._calls.popleft()()
            progressed = True
        while not self._queue.empty():
            active.append(self._queue.get())
            progressed = True
        return progressed


def _advance(active: list[Operation]) -> bool:
    """Advance each operation once and remove the finished ones; return whether any made progress."""
    progressed = False
    for operation in tuple(active):
        try:
            progressed |= next(operation)
        except StopIteration:
            active.remove(operation)
            progressed = True
    return progressed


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
            longest_s = _WAKEUP_INFLIGHT_S if has_inflight else _WAKEUP_LONGEST_S
            growth = 2.0 if has_inflight else _WAKEUP_GROWTH
            return min(_WAKEUP_FIRST_S * growth ** min(self._polls - self._free_polls - 1, 7), longest_s)
        if self._polls > _IDLE_AFTER and not has_inflight:
            self._sleep_s = min(self._sleep_s * _IDLE_GROWTH, _LONGEST_IDLE_S)
        else:
            self._sleep_s = min(self._sleep_s * _GROWTH, _BUSY_S if needs_polling or has_inflight else self._longest_s)
        return self._sleep_s
