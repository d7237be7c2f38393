"""Traces twelve steps on all ranks, on demand.

    a flag, or a file that the first server finds ──▶ each worker traces its next steps
    a worker, after each of these steps ── Tick ──▶ each server, which traces until all workers are done
                                        ◀── Tick ──

A tick carries its send time, and the receiver records the lag on its own clock. The minimum lags in both directions
bound the clock offset at the time of the trace, regardless of drift since the start of the run.
"""

from __future__ import annotations

import contextlib
import logging
import shlex
import signal
import threading
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from hpcps.comm.channel import Channel
from hpcps.core.events import TRACE_REQUEST, TraceEvent
from hpcps.protocol.control import ClockSync
from hpcps.protocol.control_wire import encode_control
from hpcps.telemetry.event_log import EventLog

__all__ = ["ServerTraces", "TraceRequests", "WorkerTraces", "trace_on_signal"]

logger = logging.getLogger(__name__)

TRACED_STEPS = 12
_POLL_S = 1.0
"""Poll interval for the request file."""


def trace_on_signal(folder: Path | None) -> None:
    """Make SIGUSR2 request a trace of the run in this directory, unless the script handles that signal."""
    before = signal.getsignal(signal.SIGUSR2)
    is_free = before == signal.SIG_DFL or isinstance(before, TraceRequests)
    if folder is not None and is_free and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGUSR2, TraceRequests(folder))


class TraceRequests:
    """The file that requests a trace of the run in a directory."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / TRACE_REQUEST
        self._due_s = 0.0
        self._num_taken = 0

    def __call__(self, *_: object) -> None:
        """Request a trace. This is the signal handler."""
        with contextlib.suppress(OSError):
            self._path.touch(0o600)

    def poll(self, now_s: float) -> str:
        """Return the name of a newly requested trace; empty: none."""
        if now_s < self._due_s:
            return ""
        self._due_s = now_s + _POLL_S
        try:
            self._path.unlink()
        except OSError:
            return ""
        self._num_taken += 1
        logger.info(
            "tracing the next %d steps; view them with hpcps trace %s",
            TRACED_STEPS,
            shlex.quote(str(self._path.parent)),
        )
        return f"request-{self._num_taken}"


@dataclass(slots=True)
class _Trace:
    """An active trace: the index of its first span, the minimum lag per peer, and the workers that are done."""

    first: int
    lags_s: dict[int, float] = field(default_factory=dict)
    done: set[int] = field(default_factory=set)


class _Traces:
    """The active traces of one rank, by name."""

    def __init__(self, channel: Channel, events: EventLog) -> None:
        self._channel = channel
        self._timeline = channel.timeline
        self._events = events
        self._open: dict[str, _Trace] = {}

    def on_tick(self, tick: ClockSync, arrived_s: float) -> None:
        """Record the lag of a received tick."""
        if tick.trace in self._open:
            lags_s = self._open[tick.trace].lags_s
            lag_s = arrived_s - tick.sent_s
            lags_s[tick.rank] = min(lag_s, lags_s.get(tick.rank, lag_s))

    def close(self) -> None:
        """Write all active traces."""
        for name in list(self._open):
            self._end(name)

    def _tick(self, rank: int, name: str, *, is_last: bool = False) -> None:
        tick = ClockSync(rank=self._channel.rank, trace=name, sent_s=time.monotonic(), is_last=is_last)
        self._channel.send(rank, encode_control(tick))

    def _begin(self, name: str) -> _Trace:
        self._timeline.is_on = True
        return self._open.setdefault(name, _Trace(len(self._timeline.spans)))

    def _end(self, name: str) -> None:
        trace = self._open.pop(name)
        spans = tuple(self._timeline.spans[trace.first :])
        if not self._open:
            self._timeline.is_on = False
            self._timeline.spans = []
        self._events.write(TraceEvent(trace=name, spans=spans, lags_s=trace.lags_s))


class WorkerTraces(_Traces):
    """Traces a worker's steps, on request and from each of ``at_steps``."""

    def __init__(self, channel: Channel, events: EventLog, *, at_steps: Sequence[int]) -> None:
        super().__init__(channel, events)
        self._at_steps = at_steps
        self._requested: deque[str] = deque()
        self._last_steps: dict[str, int] = {}

    def request(self, name: str) -> None:
        """Start a trace at the next step."""
        self._requested.append(name)

    def after_step(self, number: int) -> None:
        """Start, continue or end traces after step ``number``."""
        if number + 1 in self._at_steps:
            self.request(f"step-{number + 1}")
        while self._requested:
            name = self._requested.popleft()
            self._begin(name)
            self._last_steps[name] = number + TRACED_STEPS
        for name in list(self._open):
            is_last = number >= self._last_steps[name]
            for server in self._channel.servers:
                self._tick(server, name, is_last=is_last)
            if is_last:
                self._end(name)


class ServerTraces(_Traces):
    """Traces a server while any of ``num_workers`` workers is tracing."""

    def __init__(self, channel: Channel, events: EventLog, *, num_workers: int) -> None:
        super().__init__(channel, events)
        self._num_workers = num_workers

    def on_tick(self, tick: ClockSync, arrived_s: float) -> None:
        trace = self._begin(tick.trace)
        super().on_tick(tick, arrived_s)
        if not tick.is_last:
            self._tick(tick.rank, tick.trace)
            return
        trace.done.add(tick.rank)
        if len(trace.done) == self._num_workers:
            self._end(tick.trace)
