"""One-sided streams from workers to servers: ``Rput`` into bounded slots of the server's windows, passive target.

    worker   Rput a piece into slot n mod K; when that is complete, Flush; then send notice n (Issend, 24 bytes)
    server   receive the notice, Sync, copy the piece out, and only then post the receive of the next notice

A piece is therefore complete before it is read. A matched notice n + 1 proves that slot n was copied out, and no slot
is reused before that. Each slot has its own window, because Flush blocks until all puts of its window are complete.
Only workers flush, and only to servers; there are no gets. Progress thread only, except `open_windows`.
"""

from __future__ import annotations

import shutil
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from functools import partial

import numpy as np
from mpi4py import MPI

from hpcps.core.units import KiB, MiB, format_bytes
from hpcps.transport.base import Bytes
from hpcps.transport.chunking import pieces
from hpcps.transport.requests import Requests
from hpcps.transport.tags import NOTICE_TAG, Stream
from hpcps.transport.wakeup import PeerWakeups
from hpcps.transport.world import World, gather_texts

__all__ = ["NUM_SLOTS", "Slots", "Windows", "open_windows"]

NUM_SLOTS = 8
"""Slots per worker on each server."""
_SERVER_BYTES = 64 * MiB
"""Total size of a server's slots, unless that would make a slot smaller than the minimum below."""
_MIN_SLOT_BYTES = 64 * KiB
_MAX_SLOT_BYTES = 2 * MiB


@dataclass(frozen=True, slots=True, kw_only=True)
class Slots:
    """The windows of a job, one for each slot number. In each, a server has ``slot_bytes`` for every worker."""

    windows: Sequence[MPI.Win]
    workers: tuple[int, ...]
    servers: tuple[int, ...]
    slot_bytes: int


def open_windows(world: World, workers: Sequence[int]) -> Slots | str:
    """Allocate the slots and lock them until shutdown, or return the reason for failure, on all ranks. Collective."""
    servers = tuple(sorted(set(range(world.size)) - set(workers)))
    fitting = _SERVER_BYTES // (NUM_SLOTS * len(workers)) // _MIN_SLOT_BYTES * _MIN_SLOT_BYTES
    slot_bytes = min(_MAX_SLOT_BYTES, max(_MIN_SLOT_BYTES, fitting))
    window_bytes = slot_bytes * len(workers)
    if problem := _first_problem(world, _shared_memory_problem(world, servers, NUM_SLOTS * window_bytes)):
        return problem
    windows: list[MPI.Win] = []
    try:
        for _ in range(NUM_SLOTS):
            windows.append(_allocate(world, window_bytes if world.rank in servers else 0))
    except MPI.Exception as error:
        problem = f"{world.library} cannot create a window: {error.Get_error_string()}"
    if problem := _first_problem(world, problem):
        return problem  # not freed: freeing is collective, and ranks may hold different windows
    for window in windows:
        for server in _locked_by(world.rank, servers):
            window.Lock(server, MPI.LOCK_SHARED, MPI.MODE_NOCHECK)
    return Slots(windows=windows, workers=tuple(workers), servers=servers, slot_bytes=slot_bytes)


def _allocate(world: World, num_bytes: int) -> MPI.Win:
    return MPI.Win.Allocate(num_bytes, 1, comm=world.data)


def _locked_by(rank: int, servers: Sequence[int]) -> Sequence[int]:
    """Lock targets individually, as Open MPI flushes all targets of a ``Lock_all``. A server locks itself for Sync."""
    return (rank,) if rank in servers else servers


def _first_problem(world: World, own: str) -> str:
    return next(filter(None, gather_texts(world.control, own)), "")


def _shared_memory_problem(world: World, servers: Sequence[int], server_bytes: int) -> str:
    """Check the free space in /dev/shm, which backs intra-node windows. MPICH dies with a bus error if it is full."""
    host = world.ranks[world.rank].host
    local = world.local_ranks
    needed = server_bytes * len(set(local) & set(servers))
    try:
        free = shutil.disk_usage("/dev/shm").free
    except OSError:
        return ""
    if len(local) == 1 or needed <= free // 2:
        return ""
    return f"the windows need {format_bytes(needed)}, over half of what /dev/shm of {host} has ({format_bytes(free)})"


@dataclass(slots=True, eq=False)
class _Piece:
    data: Bytes
    notice: np.ndarray[tuple[int], np.dtype[np.int64]]
    """Stream, size in bytes, and whether this is the last piece of its buffer."""
    done: Callable[[], None] | None
    is_put: bool = False


@dataclass(slots=True, eq=False)
class _Outbound:
    """A worker's pieces for one server, and how many have been put, announced and matched since the start."""

    waiting: deque[_Piece] = field(default_factory=deque)
    inflight: deque[_Piece] = field(default_factory=deque)
    num_started: int = 0
    num_announced: int = 0
    num_matched: int = 0


@dataclass(slots=True, eq=False)
class _Inbound:
    """A server's view of one worker."""

    slots: Sequence[Bytes]
    notice: np.ndarray[tuple[int], np.dtype[np.int64]] = field(default_factory=lambda: np.zeros(3, np.int64))
    reads: dict[int, deque[tuple[Bytes, Callable[[int], None]]]] = field(default_factory=lambda: defaultdict(deque))
    has_notice: bool = False
    num_copied: int = 0
    filled_bytes: int = 0


@dataclass(eq=False, repr=False)
class Windows:
    """One rank's endpoint of the one-sided streams.

    Args:
        slots: the opened windows.
        comm: carries the notices.
        requests: this rank's pending MPI requests.
        local_peers: the ranks of this host, which need an explicit wakeup.
        call: schedules a function on the progress thread.
    """

    slots: Slots
    comm: MPI.Intracomm
    _: KW_ONLY
    requests: Requests
    local_peers: PeerWakeups
    call: Callable[[Callable[[], None]], None]

    def __post_init__(self) -> None:
        self._is_closing = False
        self._out: dict[int, _Outbound] = {}
        self._in: dict[int, _Inbound] = {}
        self._num_open = self._num_local = 0
        """Pieces whose notice is not matched yet: in total, and to servers on this host."""
        if self.comm.rank in self.slots.servers:
            memories = [np.asarray(window.tomemory()).view(np.uint8) for window in self.slots.windows]
            for place, worker in enumerate(self.slots.workers):
                self._in[worker] = _Inbound(
                    [each[place * self.slots.slot_bytes :][: self.slots.slot_bytes] for each in memories]
                )
                self._post_receive(worker)
        else:
            self._offset = self.slots.workers.index(self.comm.rank) * self.slots.slot_bytes
            self._out = {server: _Outbound() for server in self.slots.servers}

    @property
    def has_inflight(self) -> bool:
        """True until the servers have matched all notices."""
        return self._num_open > 0

    @property
    def is_polled(self) -> bool:
        """True while this rank waits for a server on its own host; such a match triggers no wakeup."""
        return self._num_local > 0

    def write(self, server: int, stream: Stream, buffer: Bytes, done: Callable[[], None] | None) -> None:
        """Queue a buffer for a server's next read of a stream, and call ``done`` once it is in the slots."""
        parts = pieces(buffer, self.slots.slot_bytes)
        for number, part in enumerate(parts, 1):
            is_last = number == len(parts)
            notice = np.array([stream, part.size, is_last], np.int64)
            self._out[server].waiting.append(_Piece(part, notice, done if is_last else None))
        self._num_open += len(parts)
        self._num_local += len(parts) * (server in self.local_peers.ranks)
        self._start(server)

    def read(self, worker: int, stream: Stream, buffer: Bytes, done: Callable[[int], None]) -> None:
        """See `Transport.read`."""
        self._in[worker].reads[stream].append((buffer, done))
        if self._in[worker].has_notice:  # deferred, because the caller may not have finished its set-up
            self.call(partial(self._copy_out, worker))

    def cancel_reads(self, stream: Stream) -> None:
        """See `Transport.cancel_reads`."""
        for peer in self._in.values():
            peer.reads.pop(stream, None)

    def drain(self) -> None:
        """At shutdown, discard pieces without a posted read, so that their senders can finish."""
        self._is_closing = True
        for worker in self._in:
            self._copy_out(worker)

    def free(self) -> None:
        """Free the windows. Collective, once no rank has pieces in flight: a server needs its lock until then."""
        self._in.clear()
        for window in self.slots.windows:
            for server in _locked_by(self.comm.rank, self.slots.servers):
                window.Unlock(server)
            window.Free()

    # --- worker ----------------------------------------------------------------------------------------

    def _start(self, server: int) -> None:
        peer = self._out[server]
        while peer.waiting and peer.num_started < max(0, peer.num_matched - 1) + NUM_SLOTS:
            piece = peer.waiting.popleft()
            window = self.slots.windows[peer.num_started % NUM_SLOTS]
            peer.num_started += 1
            peer.inflight.append(piece)
            put = window.Rput([piece.data, MPI.BYTE], server, (self._offset, piece.data.size, MPI.BYTE))
            self.requests.add(put, partial(self._on_put, server, piece))

    def _on_put(self, server: int, piece: _Piece, _: MPI.Status) -> None:
        """Flush and announce pieces in order; Rput completion is only local, and may be out of order."""
        peer = self._out[server]
        piece.is_put = True
        while peer.inflight and peer.inflight[0].is_put:
            first = peer.inflight.popleft()
            self.slots.windows[peer.num_announced % NUM_SLOTS].Flush(server)
            peer.num_announced += 1
            notice = self.comm.Issend([first.notice, MPI.INT64_T], server, NOTICE_TAG)
            self.requests.add(notice, partial(self._on_match, server, peer.num_announced))
            self.local_peers.notify(server)
            if first.done is not None:
                first.done()

    def _on_match(self, server: int, count: int, _: MPI.Status) -> None:
        peer = self._out[server]
        peer.num_matched = max(peer.num_matched, count)
        self._num_open -= 1
        self._num_local -= server in self.local_peers.ranks
        self._start(server)

    # --- server ----------------------------------------------------------------------------------------

    def _post_receive(self, worker: int) -> None:
        def on_notice(_: MPI.Status) -> None:
            self._in[worker].has_notice = True
            self._copy_out(worker)

        self.requests.add(self.comm.Irecv([self._in[worker].notice, MPI.INT64_T], worker, NOTICE_TAG), on_notice)

    def _copy_out(self, worker: int) -> None:
        """Copy the announced piece out if its read is posted; until then the worker's later pieces wait."""
        peer = self._in.get(worker)
        if peer is None:  # the windows were freed meanwhile
            return
        stream, size, is_last = peer.notice.tolist()
        is_unwanted = self._is_closing and stream != Stream.BODY_PUT  # a body's envelope may still be in flight
        if not peer.has_notice or not (peer.reads[stream] or is_unwanted):
            return
        reads = peer.reads[stream]
        slot = peer.num_copied % NUM_SLOTS
        filled = peer.filled_bytes + size
        if reads:
            self.slots.windows[slot].Sync()
            reads[0][0][peer.filled_bytes : filled] = peer.slots[slot][:size]
        peer.has_notice = False
        peer.filled_bytes = 0 if is_last else filled
        peer.num_copied += 1
        self._post_receive(worker)
        if reads and is_last:
            reads.popleft()[1](filled)
