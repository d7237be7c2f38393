"""The workers' communicators, and the MPI collectives that reduce gradient buckets. Progress thread only."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
from mpi4py import MPI

from hpcps.core.units import MiB
from hpcps.transport.base import Array, Bytes
from hpcps.transport.chunking import pieces
from hpcps.transport.requests import Requests
from hpcps.transport.world import World

__all__ = ["Collectives", "WorkerComms"]

_MAX_INFLIGHT = 4
"""Collectives in flight: enough to fill the links, few enough for the first bucket to finish first."""
_PIECE_BYTES = 8 * MiB
_DATATYPES = {4: MPI.FLOAT, 8: MPI.DOUBLE}
_AVOID_IN_PLACE = MPI.get_vendor()[0] == "Open MPI"
"""Avoid MPI_IN_PLACE: Open MPI then uses a binomial tree, which is 2.5 times slower on 4 hosts."""
_REDUCTIONS = {1: (MPI.BYTE, MPI.BOR), 4: (MPI.FLOAT, MPI.SUM), 8: (MPI.DOUBLE, MPI.SUM)}
"""Datatype and operation by item size."""


class Collectives:
    """The bucket reductions of one worker."""

    def __init__(self, requests: Requests) -> None:
        self._requests = requests
        self._comm: MPI.Comm = MPI.COMM_NULL
        self._members: Sequence[int] = ()
        self._waiting: deque[tuple[Array, int | None, Callable[[], None]]] = deque()
        self._num_inflight = 0
        self._spare: list[Bytes] = []

    @property
    def has_inflight(self) -> bool:
        """True while a collective is in flight."""
        return self._num_inflight > 0

    def join(self, group: MPI.Comm, members: Sequence[int]) -> None:
        """Switch to another group while nothing is in flight. Collective over ``members``, given in rank order.

        Buckets use a duplicate communicator: they may wait for a device, so their order relative to the group's other
        collectives varies.
        """
        self.leave()
        self._comm = group.Dup()
        self._members = members

    def leave(self) -> None:
        """Free the communicator."""
        if self._comm != MPI.COMM_NULL:
            self._comm.Free()

    def reduce(self, buffer: Array, done: Callable[[], None], *, root: int | None) -> None:
        """See `Transport.reduce`."""
        parts = pieces(buffer, _PIECE_BYTES)
        num_left = len(parts)

        def on_complete() -> None:
            nonlocal num_left
            num_left -= 1
            if num_left == 0:
                done()

        self._waiting += ((part, root, on_complete) for part in parts)
        self._start_waiting()

    def _start_waiting(self) -> None:
        while self._waiting and self._num_inflight < _MAX_INFLIGHT:
            self._num_inflight += 1
            self._start(*self._waiting.popleft())

    def _start(self, part: Array, root: int | None, done: Callable[[], None]) -> None:
        own = [part, _DATATYPES[part.dtype.itemsize]]
        scratch = None
        root_index = None if root is None else self._members.index(root)
        source: object = MPI.IN_PLACE
        if root_index in (None, self._comm.rank) and _AVOID_IN_PLACE:
            scratch = self._spare.pop() if self._spare else np.empty(_PIECE_BYTES, np.uint8)
            copy = scratch[: part.nbytes].view(part.dtype)
            np.copyto(copy, part)
            source = [copy, own[1]]
        if root_index is None:
            request = self._comm.Iallreduce(source, own)
        elif root_index == self._comm.rank:
            request = self._comm.Ireduce(source, own, root=root_index)
        else:
            request = self._comm.Ireduce(own, None, root=root_index)
        self._requests.add(request, partial(self._on_complete, part, scratch, done))

    def _on_complete(self, _part: Array, scratch: Bytes | None, done: Callable[[], None], _: MPI.Status) -> None:
        """The callback keeps the buffers alive; mpi4py's request of a reduction does not."""
        self._num_inflight -= 1
        if scratch is not None:
            self._spare.append(scratch)
        self._start_waiting()
        done()


class WorkerComms:
    """Initially the group consists of all workers. On a server both communicators are null.

    Collective: all ranks construct it. While the progress thread runs, only that thread may call the methods.
    """

    def __init__(self, world: World, workers: Sequence[int]) -> None:
        is_worker = world.rank in workers
        self._rank = world.rank
        self._all = world.control.Split(0 if is_worker else MPI.UNDEFINED, world.rank)
        self.group = self._all.Dup() if is_worker else MPI.COMM_NULL

    def regroup(self, color: int) -> None:
        """Form a group with the workers that pass the same ``color``. Collective over the workers."""
        old = self.group
        self.group = self._all.Split(color, self._rank)
        old.Free()

    def allreduce(self, buffer: Array, *, everyone: bool) -> MPI.Request:
        """Start an in-place sum of floats, or bitwise OR of bytes, over the group or over all workers."""
        datatype, op = _REDUCTIONS[buffer.itemsize]
        comm = self._all if everyone else self.group
        return comm.Iallreduce(MPI.IN_PLACE, [buffer, datatype], op=op)

    def broadcast(self, buffer: Bytes, *, root: int) -> MPI.Request:
        """Start a broadcast to all workers from the worker with index ``root``."""
        return self._all.Ibcast([buffer, MPI.BYTE], root=root)

    def free(self) -> None:
        """Free both communicators."""
        for comm in (self.group, self._all):
            if comm != MPI.COMM_NULL:
                comm.Free()
