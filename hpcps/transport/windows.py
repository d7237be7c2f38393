"""One-sided pushes from workers to servers: ``Rput`` into bounded slots of the server's windows, passive target.

    worker   Rput a piece into slot n mod K; when that is complete, Flush; then send notice n (an empty Issend)
    server   receive the notice, Sync, copy the piece out, and only then post the receive of notice n + K / 2

A piece is complete before it is read. Each end has at most K / 2 pieces in flight (`streams`). So the worker puts piece
n + K only after notice n + K / 2 was matched, which proves that piece n was copied out.
Each slot has its own window, because Flush blocks until all puts of its window are complete.
Only workers flush, and only to servers; there are no gets. Progress thread only, except `open_windows`.
"""

from __future__ import annotations

import itertools
import shutil
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import KW_ONLY, dataclass
from functools import partial

import numpy as np
from mpi4py import MPI

from hpcps.core.units import KiB, MiB, format_bytes
from hpcps.transport.base import NO_BYTES, Bytes, Done
from hpcps.transport.requests import Requests
from hpcps.transport.tags import Tag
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
    on_match: Callable[..., None]
    is_put: bool = False


@dataclass(eq=False, repr=False)
class Windows:
    """One rank's endpoint of the one-sided pushes.

    Args:
        windows: the result of `open_windows`.
        world: its data communicator carries the notices.
        workers: world ranks of the workers.
        requests: this rank's pending MPI requests.
        local_peers: the ranks of this host, which need an explicit wakeup.
    """

    windows: Sequence[MPI.Win]
    world: World
    workers: Sequence[int]
    _: KW_ONLY
    requests: Requests
    local_peers: PeerWakeups

    def __post_init__(self) -> None:
        self._servers, self.slot_bytes = _layout(self.world, self.workers)
        self._offsets = {worker: index * self.slot_bytes for index, worker in enumerate(self.workers)}
        self._turns: dict[int, Iterator[MPI.Win]] = defaultdict(partial(itertools.cycle, self.windows))
        self._unannounced: dict[int, deque[_Piece]] = defaultdict(deque)
        self._unfilled: dict[int, deque[Bytes]] = defaultdict(deque)

    def free(self) -> None:
        """Free the windows. Collective, once no rank has pieces in flight: a server needs its lock until then."""
        for window in self.windows:
            for server in _locked_by(self.world.rank, self._servers):
                window.Unlock(server)
            window.Free()

    def put(self, server: int, part: Bytes, on_match: Callable[..., None]) -> None:
        """On a worker, put a piece into its next slot on a server."""
        piece = _Piece(next(self._turns[server]), on_match)
        self._unannounced[server].append(piece)
        put = piece.window.Rput([part, MPI.BYTE], server, (self._offsets[self.world.rank], part.size, MPI.BYTE))
        self.requests.add(put, partial(self._on_put, server, piece))

    def _on_put(self, server: int, piece: _Piece, _: MPI.Status) -> None:
        """Flush and announce pieces in order; Rput completion is only local, and may be out of order."""
        piece.is_put = True
        queue = self._unannounced[server]
        while queue and queue[0].is_put:
            first = queue.popleft()
            first.window.Flush(server)
            self.requests.add(self.world.data.Issend([NO_BYTES, MPI.BYTE], server, Tag.PUT), first.on_match)
            self.local_peers.notify(server)

    def take(self, worker: int, part: Bytes, then: Done) -> None:
        """On a server, fill a buffer with a worker's next piece."""
        self._unfilled[worker].append(part)
        notice = self.world.data.Irecv([NO_BYTES, MPI.BYTE], worker, Tag.PUT)
        self.requests.add(notice, partial(self._copy_out, worker, then))

    def _copy_out(self, worker: int, then: Done, _: MPI.Status) -> None:
        """Copy the oldest piece, whichever notice has completed: they were sent in order."""
        part = self._unfilled[worker].popleft()
        window = next(self._turns[worker])
        window.Sync()
        part[:] = np.asarray(window.tomemory()).view(np.uint8)[self._offsets[worker] :][: part.size]
        then()
