"""The in-process transport, in which ranks are threads.

There is no progress thread: the callbacks of all ranks run one at a time, on whichever thread gets there first.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType

import numpy as np

from hpcps.transport.base import NO_BYTES, Array, Bytes, Done, Message, Place, Transport
from hpcps.transport.tags import Stream, Tag

__all__ = ["Fabric", "LoopbackTransport"]

_POLL_S = 50e-6
_DEFAULT_BYTES_PER_S = 1e9


class Fabric:
    """Connects the transports of one process.

    Args:
        carry: runs an action for a pair of ranks, now or later, preserving the order within that pair.
        hosts: host id by rank. Ranks with the same id share memory; unlisted ranks share none.
    """

    def __init__(
        self, carry: Callable[[int, int, Callable[[], None]], None], *, hosts: Mapping[int, int] = MappingProxyType({})
    ) -> None:
        self.hosts = hosts
        self.rates: dict[int, float] = {}
        """Declared link bandwidth by rank, in bytes per second. It does not slow transfers down."""
        self.uplinks: dict[frozenset[int], float] = {}
        """Declared bandwidth of each rack's shared uplink, keyed by the rack's ranks."""
        self.ends: dict[int, LoopbackTransport] = {}
        self.shared: dict[int, Bytes] = {}
        self._carry = carry
        self._lock = threading.Lock()
        self._calls: deque[Callable[[], None]] = deque()
        self._is_running = False

    def call(self, function: Callable[[], None]) -> None:
        """Run a function after all earlier ones."""
        with self._lock:
            self._calls.append(function)
            if self._is_running:
                return
            self._is_running = True
        while True:
            with self._lock:
                if not self._calls:
                    self._is_running = False
                    return
                function = self._calls.popleft()
            function()

    def carry(self, source: int, target: int, arrive: Callable[[], None]) -> None:
        """Run ``arrive`` as a delivery from ``source`` to ``target``."""
        self._carry(source, target, partial(self.call, arrive))


class LoopbackTransport(Transport):
    """One endpoint of a fabric.

    Args:
        fabric: connects the endpoints.
        rank: world rank.
        reduce: sums a buffer over this rank's group, to all members or to a root, then runs a callback.
    """

    def __init__(
        self, fabric: Fabric, rank: int, *, reduce: Callable[[Array, int | None, Callable[[], None]], None]
    ) -> None:
        super().__init__(rank)
        self._reduce = reduce
        self._fabric = fabric
        self._reads: dict[tuple[int, Stream], deque[tuple[Bytes, Callable[[int], None]]]] = defaultdict(deque)
        self._writes: dict[tuple[int, Stream], deque[tuple[Bytes, Callable[[], None] | None]]] = defaultdict(deque)
        fabric.ends[rank] = self

    def memory_of(self, rank: int) -> int:
        return self._fabric.hosts.get(rank, -1 - rank)

    def declared_bytes_per_s(self, senders: Sequence[int] = ()) -> float:
        shared = (
            rate
            for rack, rate in self._fabric.uplinks.items()
            if senders and all((sender in rack) != (self.rank in rack) for sender in senders)
        )
        return min([self._fabric.rates.get(self.rank, _DEFAULT_BYTES_PER_S), *shared])

    def call(self, function: Callable[[], None], *, when: Callable[[], bool] | None = None) -> None:
        if when is None or when():
            self._fabric.call(function)
            return

        def wait() -> None:
            while not when():
                time.sleep(_POLL_S)
            self._fabric.call(function)

        threading.Thread(target=wait, name="hpcps-poll", daemon=True).start()

    def send(
        self, rank: int, tag: Tag, head: bytes, body: Bytes = NO_BYTES, done: Done | None = None, *, turn: int = 0
    ) -> None:
        message = Message(self.rank, head, body.copy())
        self._fabric.carry(self.rank, rank, lambda: self._fabric.ends[rank].handlers[tag](message))
        if done is not None:
            self._fabric.call(partial(done, time.monotonic()))

    def write(self, rank: int, stream: Stream, buffer: Bytes, done: Callable[[], None] | None = None) -> None:
        end, route = self._fabric.ends[rank], (self.rank, stream)

        def arrive() -> None:
            end._writes[route].append((buffer, done))
            end._match(route)

        self._fabric.carry(self.rank, rank, arrive)

    def read(self, rank: int, stream: Stream, buffer: Bytes, done: Callable[[int], None]) -> None:
        self._reads[rank, stream].append((buffer, done))
        self._match((rank, stream))

    def cancel_reads(self, stream: Stream) -> None:
        for (_, each), reads in self._reads.items():
            if each is stream:
                reads.clear()

    def limit_writes(self, num_bytes: int) -> None:
        """Do nothing: a write stays in the sender's memory until it is read."""

    def reduce(self, buffer: Array, done: Callable[[], None], *, root: int | None = None) -> None:
        self._reduce(buffer, root, partial(self._fabric.call, done))

    def share(self, num_bytes: int) -> tuple[Bytes, Place]:
        shared = np.zeros(num_bytes, np.uint8)
        self._fabric.shared[id(shared)] = shared
        return shared, Place(0, id(shared), 0)

    def attach(self, place: Place, num_bytes: int) -> Bytes:
        return self._fabric.shared[place.segment][:num_bytes]

    def _match(self, route: tuple[int, Stream]) -> None:
        reads, writes = self._reads[route], self._writes[route]
        while reads and writes:
            (into, on_read), (buffer, on_written) = reads.popleft(), writes.popleft()
            into[: buffer.size] = buffer
            self._fabric.call(partial(on_read, buffer.size))
            if on_written is not None:
                self._fabric.call(on_written)
