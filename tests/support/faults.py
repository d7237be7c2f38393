"""An in-process network with injected faults, and the channels of a job on it.

A dropped frame or release is retransmitted later, as by a reliable transport over a lossy link. The receiver may
therefore see a frame late, out of order or twice, but never corrupted.
"""

from __future__ import annotations

import heapq
import itertools
import random
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from hpcps.comm.channel import Channel
from hpcps.transport.loopback import Fabric, LoopbackTransport
from hpcps.transport.tags import Stream, Tag


@dataclass(frozen=True, slots=True, kw_only=True)
class Faults:
    """Faults that are injected into frames, pull responses and releases.

    Args:
        seed: seed of the RNG.
        delay_s: longest random delay.
        drop_frac: fraction of deliveries that are dropped and retransmitted, in [0, 1).
        repeat_frac: fraction of frames that arrive twice, as after a lost ack, in [0, 1].
    """

    seed: int
    delay_s: float = 0.0
    drop_frac: float = 0.0
    repeat_frac: float = 0.0


class Network(Fabric):
    """The channels of a job whose first ranks are its servers. Each rank not in ``hosts`` has its own host."""

    def __init__(
        self,
        num_servers: int,
        num_workers: int,
        *,
        deadline_s: float,
        faults: Faults | None = None,
        hosts: Mapping[int, int] | None = None,
    ) -> None:
        super().__init__(range(num_servers, num_servers + num_workers), hosts=hosts or {})
        self._faults = faults
        self._pipes: dict[tuple[int, int], deque[Callable[[], None]]] = defaultdict(deque)
        self._delay_line = _DelayLine(random.Random(faults.seed)) if faults else None
        self.channels = [
            Channel(
                LoopbackTransport(self, rank), servers=range(num_servers), workers=self.workers, deadline_s=deadline_s
            )
            for rank in range(num_servers + num_workers)
        ]
        for channel in self.channels:
            _expose_invalid_reads(channel)

    def carry(self, source: int, target: int, kind: Tag | Stream, arrive: Callable[[], None]) -> None:
        if self._faults is None or self._delay_line is None or kind is Tag.CONTROL:
            self.call(arrive)
            return
        if kind not in (Tag.PUSH, Tag.RESPONSE, Tag.RELEASE):  # the others arrive once and in order
            pipe = self._pipes[source, target]
            pipe.append(arrive)
            arrive = partial(_run_first, pipe)
        rng = self._delay_line.rng
        delay_s = rng.uniform(0, self._faults.delay_s)
        while rng.random() < self._faults.drop_frac:
            delay_s += rng.uniform(0, 2 * self._faults.delay_s)
        self._delay_line.at(delay_s, partial(self.call, arrive))
        if kind is Tag.PUSH and rng.random() < self._faults.repeat_frac:
            self._delay_line.at(delay_s + rng.uniform(0, 2 * self._faults.delay_s), partial(self.call, arrive))

    def stop(self) -> None:
        """Stop the delay line's thread."""
        if self._delay_line is not None:
            self._delay_line.stop()


def _run_first(pipe: deque[Callable[[], None]]) -> None:
    pipe.popleft()()


def _expose_invalid_reads(channel: Channel) -> None:
    """Members that do not get a sum find NaN in their buffer."""
    member = channel.exchange.member
    distribute = member._distribute

    def poisoning(task: Any) -> None:
        if task.root not in (None, channel.rank):
            for gradient in task.gradients:
                gradient[...] = np.nan
        distribute(task)

    member._distribute = poisoning


class _DelayLine:
    """A thread that runs actions when they are due."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self._due: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()
        self._changed = threading.Condition()
        self._stopped = False
        threading.Thread(target=self._run, name="hpcps-delay", daemon=True).start()

    def at(self, delay_s: float, action: Callable[[], None]) -> None:
        with self._changed:
            heapq.heappush(self._due, (time.monotonic() + delay_s, next(self._numbers), action))
            self._changed.notify()

    def stop(self) -> None:
        with self._changed:
            self._stopped = True
            self._changed.notify()

    def _run(self) -> None:
        while True:
            with self._changed:
                while not self._stopped and (not self._due or self._due[0][0] > time.monotonic()):
                    self._changed.wait(self._due[0][0] - time.monotonic() if self._due else None)
                if self._stopped:
                    return
                action = heapq.heappop(self._due)[2]
            action()
