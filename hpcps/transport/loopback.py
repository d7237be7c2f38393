"""The in-process transport, for a job of one process, without threads or copies, or one whose ranks are threads.

There is no progress thread: the callbacks of all ranks run one at a time, on whichever thread gets there first.
"""

from __future__ import annotations

import mmap
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType

import numpy as np

from hpcps.errors import ChannelError
from hpcps.transport.base import NO_BYTES, Array, Bytes, Done, Message, Place, Transport
from hpcps.transport.tags import Stream, Tag
from hpcps.transport.timeline import nothing

__all__ = ["Fabric", "LoopbackTransport", "single_process_pair"]

_POLL_S = 50e-6
_DEFAULT_BYTES_PER_S = 1e9


class Fabric:
    """Connects the transports of one process.

    Args:
        workers: world ranks of the workers, ascending.
        hosts: host id by rank. Ranks with the same id share memory; unlisted ranks share none.
    """

    def __init__(self, workers: Sequence[int], *, hosts: Mapping[int, int] = MappingProxyType({})) -> None:
        self.workers = tuple(workers)
        self.hosts = hosts
        self.rates: dict[int, float] = {}
        """Declared link bandwidth by rank, in bytes per second. It does not slow transfers down."""
        self.uplinks: dict[frozenset[int], float] = {}
        """Declared bandwidth of each rack's shared uplink, keyed by the rack's ranks."""
        self.ends: dict[int, LoopbackTransport] = {}
        self.shared: dict[int, Bytes] = {}
        self.collectives: dict[object, dict[int, tuple[Array, Callable[[], None]]]] = {}
        """For each collective that has begun: the buffer and callback of the members that have joined it."""
        self._running = threading.Lock()
        self._calls: deque[Callable[[], None]] = deque()

    def call(self, function: Callable[[], None]) -> None:
        """Run a function after all earlier ones."""
        self._calls.append(function)
        while self._calls and self._running.acquire(blocking=False):
            try:
                while self._calls:
                    self._calls.popleft()()
            finally:
                self._running.release()

    def carry(self, source: int, target: int, kind: Tag | Stream, arrive: Callable[[], None]) -> None:
        """Run ``arrive`` as a delivery from ``source`` to ``target``. A subclass may delay it."""
        self.call(arrive)


def single_process_pair() -> tuple[LoopbackTransport, LoopbackTransport]:
    """Return the transports of a server and a worker that are both rank 0. Each sends to the other."""
    server = LoopbackTransport(Fabric([0]), 0)
    worker = LoopbackTransport(Fabric([0]), 0)
    for own, other in ((server, worker), (worker, server)):
        own.fabric.ends[0] = other
        own.is_single_process = True
    return server, worker


class LoopbackTransport(Transport):
    """The endpoint of one world rank in a fabric. All endpoints must exist before any is used."""

    def __init__(self, fabric: Fabric, rank: int) -> None:
        super().__init__(rank)
        self.fabric = fabric
        self._group = fabric.workers
        self._num_begun: Counter[object] = Counter()
        """Collectives so far, by sequence and members."""
        self._reads: dict[tuple[int, Stream], deque[tuple[Bytes, Callable[[int], None]]]] = defaultdict(deque)
        self._writes: dict[tuple[int, Stream], deque[tuple[Bytes, Done]]] = defaultdict(deque)
        fabric.ends[rank] = self

    def start(self, *, is_awaited: Callable[[], bool], on_error: Callable[[BaseException], None]) -> None:
        self._on_error = on_error

    def drain(self, discard_messages: Callable[[], None], done: Done) -> None:
        """Do not wait for other ranks: the callbacks of this one keep running on their threads."""
        discard_messages()
        done()

    def close(self) -> None:
        """Do nothing: there are no resources."""

    def abort(self, code: int) -> None:
        error = ChannelError(f"cannot continue: rank {self.rank} aborted the job with code {code}", rank=self.rank)
        for end in (self, *self.fabric.ends.values()):
            end._on_error(error)

    def host_of(self, rank: int) -> str:
        return str(self.fabric.hosts.get(rank))

    def memory_of(self, rank: int) -> int:
        return self.fabric.hosts.get(rank, -1 - rank)

    def declared_bytes_per_s(self, senders: Sequence[int] = ()) -> float:
        shared = (
            rate
            for rack, rate in self.fabric.uplinks.items()
            if senders and all((sender in rack) != (self.rank in rack) for sender in senders)
        )
        return min([self.fabric.rates.get(self.rank, _DEFAULT_BYTES_PER_S), *shared])

    def call(self, function: Callable[[], None], *, when: Callable[[], bool] | None = None) -> None:
        if when is None or when():
            self.fabric.call(function)
            return

        def wait() -> None:
            while not when():
                time.sleep(_POLL_S)
            self.fabric.call(function)

        threading.Thread(target=wait, name="hpcps-poll", daemon=True).start()

    def send(
        self,
        rank: int,
        tag: Tag,
        head: bytes,
        body: Bytes = NO_BYTES,
        done: Done = nothing,
        *,
        one_sided: bool = False,
        released: Done = nothing,
    ) -> None:
        end = self.fabric.ends[rank]
        message = end.kinds.get(tag, Message)(self.rank, head, body if self.is_single_process else body.copy())
        is_lent = self.is_single_process and tag in (Tag.PUSH, Tag.BULK)  # a response is the model itself

        def on_release() -> None:
            released()
            if is_lent:
                done()

        if is_lent or released is not nothing:
            message.on_release = partial(self.fabric.carry, rank, self.rank, Tag.RELEASE, on_release)
        self.fabric.carry(self.rank, rank, tag, lambda: end.handlers[tag](message))
        if not is_lent:
            self.fabric.call(done)

    def write(self, rank: int, stream: Stream, buffer: Bytes, done: Done = nothing) -> None:
        end = self.fabric.ends[rank]
        route = (self.rank, stream)

        def arrive() -> None:
            end._writes[route].append((buffer, done))
            end._match(route)

        self.fabric.carry(self.rank, rank, stream, arrive)

    def read(self, rank: int, stream: Stream, buffer: Bytes, done: Callable[[int], None]) -> None:
        self._reads[rank, stream].append((buffer, done))
        self._match((rank, stream))

    def cancel_reads(self, stream: Stream) -> None:
        for (_, each), reads in self._reads.items():
            if each is stream:
                reads.clear()

    def limit_writes(self, num_bytes: int) -> None:
        """Do nothing: a write stays in the sender's memory until it is read."""

    def reduce(self, buffer: Array, done: Done, *, root: int | None = None) -> None:
        self._join("reduce", self._group, buffer, done, root=root)

    def allreduce(self, buffer: Array, done: Done, *, everyone: bool) -> None:
        self._join("everyone" if everyone else "group", self.fabric.workers if everyone else self._group, buffer, done)

    def broadcast(self, buffer: Bytes, done: Done, *, root: int) -> None:
        if self.rank != root:  # then the bitwise OR is the root's buffer
            buffer[:] = 0
        self.allreduce(buffer, done, everyone=True)

    def regroup(self, groups: Sequence[Sequence[int]], done: Done) -> None:
        self._group = next(tuple(sorted(group)) for group in groups if self.rank in group)
        self._join("regroup", self.fabric.workers, np.empty(0), done)

    def share(self, num_bytes: int) -> tuple[Bytes, Place]:
        shared = np.frombuffer(mmap.mmap(-1, max(1, num_bytes)), np.uint8, num_bytes)  # a device may pin it
        self.fabric.shared[id(shared)] = shared
        return shared, Place(0, id(shared), 0)

    def attach(self, place: Place, num_bytes: int) -> Bytes:
        return self.fabric.shared[place.segment][:num_bytes]

    def _join(
        self, sequence: str, members: tuple[int, ...], buffer: Array, done: Done, root: int | None = None
    ) -> None:
        """Join the next reduction of a sequence. The last member to arrive completes it, in rank order."""
        self._num_begun[sequence, members] += 1
        name = sequence, members, self._num_begun[sequence, members]
        joined = self.fabric.collectives.setdefault(name, {})
        joined[self.rank] = buffer, done
        if len(joined) < len(members):
            return
        del self.fabric.collectives[name]
        combine = np.bitwise_or if buffer.itemsize == 1 else np.add
        total = np.array(joined[members[0]][0])
        for member in members[1:]:
            combine(total, np.asarray(joined[member][0]), out=total)
        for member, (each, finish) in joined.items():
            if root in (None, member):
                each[...] = total
            self.fabric.call(finish)

    def _match(self, route: tuple[int, Stream]) -> None:
        reads = self._reads[route]
        writes = self._writes[route]
        while reads and writes:
            (into, on_read) = reads.popleft()
            (buffer, on_written) = writes.popleft()
            into[: buffer.size] = buffer
            self.fabric.call(partial(on_read, buffer.size))
            self.fabric.call(on_written)
