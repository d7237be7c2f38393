"""The communication thread: the only one of a rank that calls MPI.

Work comes as functions, and as operations: generators that do a piece, yield while they wait, and say by the value
they yield whether they got on. The thread gives each a turn, lets the transport look for news, and sleeps longer and
longer while nothing happens.
"""

from __future__ import annotations

import os
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Generator
from typing import TypeAlias

from hpcps.transport.backoff import Backoff
from hpcps.transport.wakeup import WakeupPipe

__all__ = ["ProgressThread", "Operation"]

Operation: TypeAlias = Generator[bool, None, None]
"""Yields True after progress, False while it waits."""
_URGENT_S = 0.05
"""After so long without progress the thread sleeps all the same: it waits for a straggler, which may need the core."""


class ProgressThread:
    """Runs operations on a thread of its own.

    Args:
        name: of the thread, for stack dumps.
        look: called every round: take in news, return True if there was any.
        is_moving: tells whether something is under way that only looks move on.
        is_polled: tells whether something is under way for which no bell will ring.
        is_urgent: tells whether the thread is only to yield the CPU between two looks.
        wakeup: wakes the thread.
        backoff: how long it sleeps.
        on_error: called once with what an operation or a look raised; the thread then ends.
    """

    def __init__(
        self,
        name: str,
        look: Callable[[], bool],
        *,
        is_moving: Callable[[], bool],
        is_polled: Callable[[], bool] = lambda: False,
        is_urgent: Callable[[], bool] = lambda: False,
        wakeup: WakeupPipe,
        backoff: Backoff,
        on_error: Callable[[BaseException], None],
    ) -> None:
        self._look = look
        self._is_moving = is_moving
        self._is_polled = is_polled
        self._is_urgent = is_urgent
        self._on_error = on_error
        self._wakeup = wakeup
        self._backoff = backoff
        self._queue: queue.SimpleQueue[Operation] = queue.SimpleQueue()
        self._calls: deque[Callable[[], None]] = deque()
        self._stopping = self._abandoned = False
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        """Begin."""
        self._thread.start()

    def submit(self, operation: Operation) -> None:
        """Queue an operation; operations take their first turn in the order of submission."""
        self._queue.put(operation)
        self.wake()

    def call(self, function: Callable[[], None]) -> None:
        """Queue a function that returns at once; functions are called in order."""
        self._calls.append(function)
        self.wake()

    def wake(self) -> None:
        """There is something to do."""
        self._wakeup.ring()

    def abandon(self, timeout_s: float) -> bool:
        """End with whatever is running left as it is; returns False if the thread hangs."""
        self._abandoned = True
        return self.stop(timeout_s)

    def stop(self, timeout_s: float) -> bool:
        """End after the running operations; returns False if the thread hangs."""
        self._stopping = True
        self.call(lambda: None)  # so that it does not go to sleep
        if self._thread.is_alive() and threading.current_thread() is not self._thread:
            self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _run(self) -> None:
        active: list[Operation] = []
        progressed_s = 0.0
        try:
            while not self._abandoned and (not self._stopping or active or self._has_new()):
                progressed = self._take_new(active)
                if active:
                    progressed |= _go_on(active)
                if self._look() or progressed:
                    self._backoff.reset()
                    progressed_s = time.monotonic()
                    continue
                if self._is_urgent() and time.monotonic() < progressed_s + _URGENT_S:
                    os.sched_yield()
                    continue
                sleep_s = self._backoff.next_s(under_way=bool(active) or self._is_polled(), moving=self._is_moving())
                if sleep_s > 0 and self._wakeup.listen(sleep_s, unless=self._has_new):
                    self._backoff.look_again()
        except BaseException as error:  # whatever it is, the rank's main thread must hear of it
            self._on_error(error)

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


def _go_on(active: list[Operation]) -> bool:
    """Give each operation a turn, and leave out those that are over; True if any got on."""
    progressed = False
    for operation in tuple(active):
        try:
            progressed |= next(operation)
        except StopIteration:
            active.remove(operation)
            progressed = True
    return progressed
