"""What a worker tells of itself beside its timed steps: its link and its memory.

Measures; decides nothing and keeps no more than the next report needs.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from hpcps.comm.channel import Channel
from hpcps.core.host_memory import released_memory
from hpcps.policy.memory import FitMemory
from hpcps.transport.link import LinkUse
from hpcps.worker.link_monitor import LinkMonitor

__all__ = ["Clock", "Lag", "MemoryMeter", "Observer", "Observation", "Stopwatch", "released_memory"]

logger = logging.getLogger(__name__)

MemoryMeter = Callable[[], tuple[int, int] | None]
"""Peak bytes since the last call, and bytes that this process may hold; None where memory is not measured."""

NUM_SIZES = 4
"""Sizes of batches whose peak is measured: the warm-up's two, and those of the first shares."""

FITS_FRAC = 0.8
"""Part of a batch that is tried next, after one that did not fit in memory."""

LINK_STEPS = 10
"""Steps between two looks at the links, and between two reports of them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """What was seen since the last report; see ``AssignmentRequest``."""

    link_s: list[float]
    links: list[float]
    max_samples: int


class Stopwatch:
    """Seconds of a worker's own work, without its waits for others; runs from the start."""

    def __init__(self) -> None:
        self._seconds = 0.0
        self._since_s: float | None = time.monotonic()

    @property
    def runs(self) -> bool:
        """True while seconds count."""
        return self._since_s is not None

    def pause(self) -> None:
        """Stop; a second call does nothing."""
        if self._since_s is not None:
            self._seconds += time.monotonic() - self._since_s
            self._since_s = None

    def resume(self, seconds: float = 0.0) -> None:
        """Go on, with some seconds more."""
        self.pause()
        self._seconds += seconds
        self._since_s = time.monotonic()

    def deduct(self, seconds: float) -> None:
        """Leave out some of the seconds since the last ``take``, as far as there are any."""
        if self._since_s is not None:
            self.resume()
        self._seconds = max(0.0, self._seconds - seconds)

    def take(self) -> float:
        """The seconds since the last call."""
        running = self._since_s is not None
        self.pause()
        seconds, self._seconds = self._seconds, 0.0
        if running:
            self.resume()
        return seconds


class Clock(Protocol):
    """The time of a device, which does later what the host tells it."""

    def mark(self) -> Any:
        """A moment: the device is through with all that it was told so far."""

    def seconds(self, since: Any, until: Any) -> float:
        """Between two moments; waits for the second one."""


class Lag:
    """How far a device is behind the host, which is through with a gradient when it has told the device what to do.

    Args:
        clock: the device's.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._ended: list[tuple[Any, float]] = []
        """End of each gradient that nobody asked about, and the host's seconds up to there."""
        self.begin()

    @property
    def is_open(self) -> bool:
        """True while there is something to ask about."""
        return bool(self._ended)

    def begin(self) -> None:
        """A batch begins; the device is idle, unless others before are still open."""
        if not self._ended:
            self._began, self._began_s = self._clock.mark(), time.monotonic()

    def end(self) -> None:
        """The host is through with a gradient."""
        self._ended.append((self._clock.mark(), time.monotonic() - self._began_s))

    def take(self) -> list[float]:
        """Seconds that the device was behind after each gradient since the last call; waits for it."""
        ended, self._ended = self._ended, []
        behind = [max(0.0, self._clock.seconds(self._began, until) - host_s) for until, host_s in ended]
        self.begin()
        return behind


class Observer:
    """Looks at one worker.

    Args:
        channel: its channel, asked how long its link was busy.
        num_servers: servers that it pushes to; 0: it shares a process with the only one, so there is no link.
    """

    def __init__(self, channel: Channel, *, num_servers: int) -> None:
        self._channel = channel
        self._pushes = [LinkMonitor() for _ in range(num_servers)]
        self._pulls = [LinkMonitor() for _ in range(num_servers)]
        self._busy_s = 0.0
        self._num_steps = 0
        self._links: list[float] = []
        self._meter: MemoryMeter | None = None
        self._num_failures: Callable[[], int] = lambda: 0
        self._failures = 0
        self._peaks: dict[int, int] = {}
        self._measures = False
        self._max_samples = 0
        self._link_s: list[float] = []

    def watch_memory(self, meter: MemoryMeter, num_failures: Callable[[], int] = lambda: 0) -> None:
        """Measure peaks of the first sizes of batches; the meter's peak is only reset for those.

        Args:
            meter: measures them.
            num_failures: how often there was too little memory so far.
        """
        self._meter, self._num_failures = meter, num_failures

    def forget_peaks(self) -> None:
        """Measure the sizes of batches anew."""
        self._peaks = {}

    def miss_batch(self, num_samples: int) -> None:
        """The script got no gradient of a batch; where memory was the reason, the next ones are smaller."""
        before, self._failures = self._failures, self._num_failures()
        if self._failures > before and num_samples > 1:
            self._max_samples = int(FITS_FRAC * num_samples)
            logger.warning("%d samples do not fit in memory: at most %d from now on", num_samples, self._max_samples)

    def begin_batch(self, num_samples: int, *, alike: bool) -> None:
        """A batch begins.

        Args:
            num_samples: its samples.
            alike: all its samples need the same memory.
        """
        new = alike and num_samples > 0 and num_samples not in self._peaks and len(self._peaks) < NUM_SIZES
        self._measures = new and self._meter is not None and self._meter() is not None

    def end_compute(self, num_samples: int) -> None:
        """Its gradients are there."""
        seen = self._meter() if self._measures and self._meter is not None else None
        self._measures = False
        if seen is None:
            return
        self._peaks[num_samples], total_bytes = seen
        cap = FitMemory().decide(list(self._peaks.items()), total_bytes)
        if cap is not None and cap.max_samples != self._max_samples:
            self._max_samples = cap.max_samples
            logger.info("at most %d samples fit in memory (%s)", cap.max_samples, cap.reason)

    def end_step(self, num_batches: int) -> None:
        """A step is over; its exchange counts for each of its batches alike."""
        if not self._pushes:
            return
        self._num_steps += 1
        uses = [self._channel.link_use(server) for server in range(len(self._pushes))]
        busy_s = sum(use.busy_s for use in uses)
        self._link_s.append((busy_s - self._busy_s) / max(1, num_batches))
        self._busy_s = busy_s
        if self._num_steps % LINK_STEPS == 0:
            self._look_at_links(uses)

    def take(self) -> Observation:
        """What was seen since the last call."""
        sight = Observation(link_s=self._link_s, links=self._links, max_samples=self._max_samples)
        self._link_s, self._links = [], []
        return sight

    def _look_at_links(self, uses: Sequence[LinkUse]) -> None:
        number, self._links = self._num_steps // LINK_STEPS, []
        for server, (pushes, pulls) in enumerate(zip(self._pushes, self._pulls, strict=True)):
            pushes.look(uses[server], number=number)
            pulls.look(self._channel.response_use(server), number=number)
            self._links += [*pushes.described(), *pulls.described()]
