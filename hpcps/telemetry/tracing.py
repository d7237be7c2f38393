"""A dozen steps of all ranks, traced on demand.

    a flag, or a file that the first server finds ──▶ each worker traces its next steps
    a worker, between any two of them ── Tick ──▶ each server, which traces until all workers are through
                                      ◀── Tick ──

A tick says when it left, and whoever gets it notes how much later it came, by its own clock. The least lags of both
ways bound how the two clocks differ at the time of the trace, whatever they have drifted since the start.
"""

from __future__ import annotations

import contextlib
import logging
import signal
import threading
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from hpcps.comm.channel import Channel
from hpcps.core.events import TRACE_REQUEST, TraceEvent
from hpcps.protocol.control import Tick
from hpcps.protocol.control_wire import encode_control
from hpcps.telemetry.event_log import EventLog

__all__ = ["ServerTraces", "TraceRequests", "WorkerTraces", "trace_on_signal"]

logger = logging.getLogger(__name__)

TRACED_STEPS = 12
_LOOK_S = 1.0
"""Between two looks for a request."""


def trace_on_signal(folder: Path | None) -> None:
    """Let USR2 ask for a trace of the run in this folder, unless the script has another use for it."""
    before = signal.getsignal(signal.SIGUSR2)
    is_free = before == signal.SIG_DFL or isinstance(before, TraceRequests)
    if folder is not None and is_free and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGUSR2, TraceRequests(folder))


class TraceRequests:
    """The file by which a trace of the run in a folder is asked for."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / TRACE_REQUEST
        self._due_s = 0.0
        self._num_taken = 0

    def __call__(self, *_: object) -> None:
        """Ask, as the handler of a signal."""
        with contextlib.suppress(OSError):
            self._path.touch(0o600)

    def poll(self, now_s: float) -> str:
        """The name of a trace that somebody has asked for; empty: none."""
        if now_s < self._due_s:
            return ""
        self._due_s = now_s + _LOOK_S
        try:
            self._path.unlink()
        except OSError:
            return ""
        self._num_taken += 1
        logger.info("traces the next %d steps; hpcps trace %s shows them", TRACED_STEPS, self._path.parent)
        return f"request-{self._num_taken}"


@dataclass(slots=True)
class _Trace:
    """One under way: its first span, the least lag of each peer's ticks, and the workers that are through."""

    first: int
    lags_s: dict[int, float] = field(default_factory=dict)
    through: set[int] = field(default_factory=set)


class _Traces:
    """Those under way on one rank, by name."""

    def __init__(self, channel: Channel, events: EventLog) -> None:
        self._channel = channel
        self._timeline = channel.timeline
        self._events = events
        self._open: dict[str, _Trace] = {}

    def on_tick(self, tick: Tick, came_s: float) -> None:
        """A tick came."""
        if tick.trace in self._open:
            lags_s, lag_s = self._open[tick.trace].lags_s, came_s - tick.sent_s
            lags_s[tick.rank] = min(lag_s, lags_s.get(tick.rank, lag_s))

    def close(self) -> None:
        """Write what there is."""
        for name in list(self._open):
            self._end(name)

    def _tick(self, rank: int, name: str, *, is_last: bool = False) -> None:
        tick = Tick(rank=self._channel.rank, trace=name, sent_s=time.monotonic(), is_last=is_last)
        self._channel.send(rank, encode_control(tick))

    def _begin(self, name: str) -> _Trace:
        self._timeline.is_on = True
        return self._open.setdefault(name, _Trace(len(self._timeline.spans)))

    def _end(self, name: str) -> None:
        trace = self._open.pop(name)
        spans = tuple(self._timeline.spans[trace.first :])
        if not self._open:
            self._timeline.is_on, self._timeline.spans = False, []
        self._events.write(TraceEvent(trace=name, spans=spans, lags_s=trace.lags_s))


class WorkerTraces(_Traces):
    """Traces a worker's steps.

    Args:
        channel: its channel.
        events: where traces go.
        at_steps: numbers of the steps with which one begins.
    """

    def __init__(self, channel: Channel, events: EventLog, *, at_steps: Sequence[int]) -> None:
        super().__init__(channel, events)
        self._at_steps = at_steps
        self._asked: deque[str] = deque()
        self._last_steps: dict[str, int] = {}

    def ask(self, name: str) -> None:
        """Begin one with the next step."""
        self._asked.append(name)

    def after_step(self, number: int) -> None:
        """A step is over."""
        if number + 1 in self._at_steps:
            self.ask(f"step-{number + 1}")
        while self._asked:
            name = self._asked.popleft()
            self._begin(name)
            self._last_steps[name] = number + TRACED_STEPS
        for name in list(self._open):
            is_last = number >= self._last_steps[name]
            for server in self._channel.servers:
                self._tick(server, name, is_last=is_last)
            if is_last:
                self._end(name)


class ServerTraces(_Traces):
    """Traces a server for as long as any of so many workers does."""

    def __init__(self, channel: Channel, events: EventLog, *, num_workers: int) -> None:
        super().__init__(channel, events)
        self._num_workers = num_workers

    def on_tick(self, tick: Tick, came_s: float) -> None:
        trace = self._begin(tick.trace)
        super().on_tick(tick, came_s)
        if not tick.is_last:
            self._tick(tick.rank, tick.trace)
            return
        trace.through.add(tick.rank)
        if len(trace.through) == self._num_workers:
            self._end(tick.trace)
