"""One-sided streams from workers to servers: ``Rput`` into bounded slots of the server's windows, passive target.

    worker   Rput a piece into slot n mod K; when that is complete, Flush; then send notice n (Issend, 24 bytes)
    server   receive the notice, Sync, copy the piece out, and only then post the receive of the next notice

A piece is therefore complete before it is read. A matched notice n + 1 proves that slot n was copied out, and no slot
is reused before that. Each slot has its own window, because Flush blocks until all puts of its window are complete.
Only workers flush, and only to servers; there are no gets. Progress thread only, except `open_windows`.
"""

from __future__ import annotations

import itertools
import shutil
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from functools import partial

import numpy as np
from mpi4py import MPI

from hpcps.core.units import KiB, MiB, format_bytes
from hpcps.transport.base import Array, Bytes, Done
from hpcps.transport.chunking import PacedQueue, pieces
from hpcps.transport.requests import Requests
from hpcps.transport.tags import NOTICE_TAG, Stream
from hpcps.transport.timeline import nothing
from hpcps.transport.wakeup import PeerWakeups
from hpcps.transport.world import World, gather_texts

__all__ = ["NUM_SLOTS", "Windows", "open_windows"]

NUM_SLOTS = 8
"""Slots per worker on each server."""
_SERVER_BYTES = 64 * MiB
"""Total size of a server's slots, unless that would make a slot smaller than the minimum below."""
_MIN_SLOT_BYTES = 64 * KiB
_MAX_SLOT_BYTES = 2 * MiB


def _layout(world: World, workers: Sequence[int]) -> tuple[list[int], int]:
    """Return the servers, and the bytes that each has for one worker in one window."""
    fitting = _SERVER_BYTES // (NUM_SLOTS * len(workers)) // _MIN_SLOT_BYTES * _MIN_SLOT_BYTES
    return sorted(set(range(world.size)) - set(workers)), min(_MAX_SLOT_BYTES, max(_MIN_SLOT_BYTES, fitting))


def open_windows(world: World, workers: Sequence[int]) -> list[MPI.Win] | str:
    """Allocate and lock a window for each slot number, or return the reason for failure, on all ranks. Collective."""
    servers, slot_bytes = _layout(world, workers)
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
    return windows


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
    window: MPI.Win
    notice: Array
    """Stream, size in bytes, and whether this is the last piece of its buffer."""
    done: Done
    on_match: Callable[..., None]
    is_put: bool = False


@dataclass(slots=True, eq=False)
class _Inbound:
    """A server's view of one worker."""

    offset: int
    notice: Array = field(default_factory=lambda: np.zeros(3, np.int64))
    reads: dict[int, deque[tuple[Bytes, Callable[[int], None]]]] = field(default_factory=lambda: defaultdict(deque))
    has_notice: bool = False
    num_copied: int = 0
    filled_bytes: int = 0


@dataclass(eq=False, repr=False)
class Windows:
    """One rank's endpoint of the one-sided streams.

    Args:
        windows: the result of `open_windows`.
        world: its data communicator carries the notices.
        workers: world ranks of the workers.
        requests: this rank's pending MPI requests.
        local_peers: the ranks of this host, which need an explicit wakeup.
        call: schedules a function on the progress thread.

    Attributes:
        queues: by server, the pieces whose notice is not matched yet.
    """

    windows: Sequence[MPI.Win]
    world: World
    workers: Sequence[int]
    _: KW_ONLY
    requests: Requests
    local_peers: PeerWakeups
    call: Callable[[Done], None]

    def __post_init__(self) -> None:
        self._servers, self._slot_bytes = _layout(self.world, self.workers)
        self._is_closing = False
        self.queues = {server: PacedQueue(NUM_SLOTS - 1) for server in self._servers}
        self._turns = {server: itertools.cycle(self.windows) for server in self._servers}
        self._unannounced: dict[int, deque[_Piece]] = defaultdict(deque)
        self._in: dict[int, _Inbound] = {}
        if self.world.rank in self._servers:
            self._memories = [np.asarray(window.tomemory()).view(np.uint8) for window in self.windows]
            for index, worker in enumerate(self.workers):
                self._in[worker] = _Inbound(index * self._slot_bytes)
                self._post_receive(worker)
        else:
            self._offset = self.workers.index(self.world.rank) * self._slot_bytes

    def write(self, server: int, stream: Stream, buffer: Bytes, done: Done) -> None:
        """Queue a buffer for a server's next read of a stream, and call ``done`` once it is in the slots."""
        *firsts, last = pieces(buffer, self._slot_bytes)
        for part in (*firsts, last):
            notice = np.array([stream, part.size, part is last], np.int64)
            self.queues[server].add(1, partial(self._put, server, part, notice, done if part is last else nothing))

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
        for window in self.windows:
            for server in _locked_by(self.world.rank, self._servers):
                window.Unlock(server)
            window.Free()

    # --- worker ----------------------------------------------------------------------------------------

    def _put(self, server: int, part: Bytes, notice: Array, done: Done, on_match: Callable[..., None]) -> None:
        piece = _Piece(next(self._turns[server]), notice, done, on_match)
        self._unannounced[server].append(piece)
        put = piece.window.Rput([part, MPI.BYTE], server, (self._offset, part.size, MPI.BYTE))
        self.requests.add(put, partial(self._on_put, server, piece))

    def _on_put(self, server: int, piece: _Piece, _: MPI.Status) -> None:
        """Flush and announce pieces in order; Rput completion is only local, and may be out of order."""
        piece.is_put = True
        queue = self._unannounced[server]
        while queue and queue[0].is_put:
            first = queue.popleft()
            first.window.Flush(server)
            self.requests.add(self.world.data.Issend([first.notice, MPI.INT64_T], server, NOTICE_TAG), first.on_match)
            self.local_peers.notify(server)
            first.done()

    # --- server ----------------------------------------------------------------------------------------

    def _post_receive(self, worker: int) -> None:
        def on_notice(_: MPI.Status) -> None:
            self._in[worker].has_notice = True
            self._copy_out(worker)

        self.requests.add(self.world.data.Irecv([self._in[worker].notice, MPI.INT64_T], worker, NOTICE_TAG), on_notice)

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
            self.windows[slot].Sync()
            reads[0][0][peer.filled_bytes : filled] = self._memories[slot][peer.offset : peer.offset + size]
        peer.has_notice = False
        peer.filled_bytes = 0 if is_last else filled
        peer.num_copied += 1
        self._post_receive(worker)
        if reads and is_last:
            reads.popleft()[1](filled)
