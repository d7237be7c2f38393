"""Connects the in-process channels. The hub delivers their traffic immediately, or with injected faults.

A dropped frame or ack is retransmitted later, as by a reliable transport over a lossy link. The receiver may therefore
see a frame late, out of order or twice, but never corrupted.
"""

from __future__ import annotations

import heapq
import itertools
import random
import threading
import time
from bisect import insort
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from hpcps.comm.channel import Array, Channel
from hpcps.transport.loopback import Fabric

__all__ = ["Contribution", "Faults", "Hub"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Faults:
    """Faults that the hub injects into frames, pull responses and acks.

    Args:
        seed: seed of the hub's RNG.
        delay_s: longest random delay.
        drop_frac: fraction of deliveries that are dropped and retransmitted, in [0, 1).
        repeat_frac: fraction of frames that arrive twice, as after a lost ack, in [0, 1].
    """

    seed: int
    delay_s: float = 0.0
    drop_frac: float = 0.0
    repeat_frac: float = 0.0


class Hub:
    """Connects the channels of one process.

    Args:
        faults: the faults to inject, if any.
        shared_memory: pass arrays by reference (world size 1) instead of copying them like a network.
        hosts: host id by rank; each unlisted rank has its own host.
    """

    def __init__(
        self, *, faults: Faults | None = None, shared_memory: bool = False, hosts: Mapping[int, int] | None = None
    ) -> None:
        self.fabric = Fabric(self.deliver_in_order, hosts=hosts or {})
        self.lock = threading.RLock()
        self.faults = faults
        self.shared_memory = shared_memory
        self.ends: dict[tuple[str, int], Channel] = {}
        self.servers: list[int] = []
        self.workers: list[int] = []
        """World ranks in ascending order, including those that have closed their channel."""
        self.groups: list[list[int]] = [self.workers]
        self.run_server_once: Callable[[], bool] | None = None
        self._rounds: dict[tuple[object, ...], dict[int, Contribution]] = {}
        self._pipes: dict[tuple[int, int], deque[Callable[[], None]]] = {}
        self._delay_line = _DelayLine(random.Random(faults.seed)) if faults else None

    def join(self, end: Channel, *, serves: bool) -> None:
        """Register a channel. All channels must be registered before any is used."""
        self.ends["server" if serves else "worker", end.rank] = end
        insort(self.servers if serves else self.workers, end.rank)

    def deliver(self, action: Callable[[], None], *, repeatable: bool = False) -> None:
        """Run an action at the receiver, immediately or with the injected faults."""
        if self.faults is None or self._delay_line is None:
            action()
            return
        rng = self._delay_line.rng
        with self.lock:
            delay_s = rng.uniform(0, self.faults.delay_s)
            while rng.random() < self.faults.drop_frac:
                delay_s += rng.uniform(0, 2 * self.faults.delay_s)
            again = repeatable and rng.random() < self.faults.repeat_frac
            again_s = delay_s + rng.uniform(0, 2 * self.faults.delay_s)
        self._delay_line.at(delay_s, action)
        if again:
            self._delay_line.at(again_s, action)

    def deliver_in_order(self, source: int, target: int, action: Callable[[], None]) -> None:
        """Like `deliver`, but exactly once and in order for each pair of ranks."""
        with self.lock:
            pipe = self._pipes.setdefault((source, target), deque())
            pipe.append(action)

        def run_next() -> None:
            with self.lock:
                pipe.popleft()()

        self.deliver(run_next)

    def meet(self, name: tuple[object, ...], members: Sequence[int], *, rank: int, contribution: Contribution) -> None:
        """Join a collective; the last member to arrive completes it for all."""
        with self.lock:
            joined = self._rounds.setdefault(name, {})
            joined[rank] = contribution
            if len(joined) < len(members):
                return
            del self._rounds[name]
        contribution.combine([joined[member].buffer for member in sorted(members)])
        for each in joined.values():
            each.finish()

    def stop(self) -> None:
        """Stop the delay line's thread."""
        if self._delay_line is not None:
            self._delay_line.stop()


@dataclass(slots=True)
class Contribution:
    """One member's input to a collective."""

    buffer: Array
    combine: Callable[[list[Array]], None]
    finish: Callable[[], None]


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
