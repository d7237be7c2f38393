"""Divides a worker's time into its own work and its waits for other ranks, on the host's clock or a device's.

A device reaches an event when the host has recorded it and all earlier work of the stream is done. So the time between
the events around a wait is what that wait has cost the device, whether the host blocked or only the stream:

    host     queue kernels | queue all-reduce | queue kernels, block in loss.item() ...
    stream     kernels ........ pause | wait for the slowest rank | resume ..... kernels
"""

from __future__ import annotations

import math
import time
from typing import Any, Protocol

__all__ = ["Clock", "Span", "Stopwatch"]

_MAX_INTERVALS = 1024
"""Beyond this many, as in a long evaluation, a span releases the events that the device has reached."""


class Clock(Protocol):
    """The clock of a device that runs asynchronously to the host."""

    def mark(self) -> Any:
        """Record an event after all work queued so far."""

    def has_reached(self, event: Any) -> bool:
        """Return whether the work before an event is done."""

    def seconds(self, since: Any, until: Any) -> float:
        """Return the time between two events; waits for them."""


class Span:
    """A sum of intervals, some of which a device may not have reached yet."""

    __slots__ = ("_intervals", "known_s")

    def __init__(self) -> None:
        self.known_s = 0.0
        self._intervals: list[tuple[Clock, Any, Any, float]] = []

    def add(self, clock: Clock, since: Any, until: Any, *, max_s: float = math.inf) -> None:
        """Add the time between two events, up to ``max_s``. Never waits."""
        self._intervals.append((clock, since, until, max_s))
        while len(self._intervals) > _MAX_INTERVALS and clock.has_reached(self._intervals[0][2]):
            self._read_oldest()

    def seconds(self) -> float:
        """Return the sum; waits until the device has reached its end."""
        while self._intervals:
            self._read_oldest()
        return self.known_s

    def _read_oldest(self) -> None:
        clock, since, until, max_s = self._intervals.pop(0)
        self.known_s += min(max_s, max(0.0, clock.seconds(since, until)))  # events of two streams have no order


class Stopwatch:
    """Counts work while it runs and waits while it is paused. It starts running. Only `sync` waits for the device.

    Attributes:
        is_running: it counts work.
        clock: the device's; None: the host's.
    """

    def __init__(self) -> None:
        self.is_running = True
        self.clock: Clock | None = None
        self._work = Span()
        self._waits = Span()
        self._event: Any = None
        self._host_s = time.monotonic()
        self._first: tuple[Any, float] | None = None
        """The first event since `sync`, when the device had caught up, and its host time."""
        self._awaited: tuple[Any, float] | None = None

    @property
    def is_behind(self) -> bool:
        """Whether the device may still be computing work that `finish` has returned."""
        return self._awaited is not None

    def use(self, clock: Clock) -> None:
        """Measure on a device from now on. The first device stays, because events of two cannot be compared."""
        if self.clock is None:
            self._split()
            self.clock = clock
            self._event = clock.mark()
            self._first = self._event, self._host_s

    def pause(self) -> None:
        """Begin a wait. Idempotent."""
        if self.is_running:
            self._split()
            self.is_running = False

    def resume(self, work_s: float = 0.0) -> None:
        """End a wait, during which the host has worked for ``work_s``. Idempotent."""
        paused = self._event
        if not self.is_running:
            self._split()
            self.is_running = True
        if work_s and self.clock is not None and self.is_behind:  # it costs nothing while the device is busy
            self._work.add(self.clock, paused, self._event, max_s=work_s)
        else:
            self._work.known_s += work_s

    def take(self) -> Span:
        """Return the work since it was last taken."""
        if self.is_running:
            self._split()
        work = self._work
        self._work = Span()
        return work

    def take_waits(self) -> Span:
        """Return the waits that have ended since they were last taken."""
        waits = self._waits
        self._waits = Span()
        return waits

    def finish(self) -> Span:
        """Pause, and take the work. After the next `sync`, it and all earlier spans can be read without a wait."""
        self.pause()
        if self.clock is not None:
            self._awaited = self._event, self._host_s
        return self.take()

    def sync(self) -> float:
        """Wait until the device has reached the last `finish`, and return how much later than the host it did."""
        if self.clock is None or self._awaited is None:
            return 0.0
        since, since_s = self._first or self._awaited
        until, until_s = self._awaited
        self._first = None
        self._awaited = None
        return max(0.0, self.clock.seconds(since, until) - (until_s - since_s))

    def _split(self) -> None:
        span = self._work if self.is_running else self._waits
        now_s = time.monotonic()
        if self.clock is None:
            span.known_s += now_s - self._host_s
        else:
            event = self.clock.mark()
            span.add(self.clock, self._event, event)
            self._event = event
            self._first = self._first or (event, now_s)
        self._host_s = now_s
