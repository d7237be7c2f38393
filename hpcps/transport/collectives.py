"""The workers' communicators, and the MPI collectives on them. Progress thread only."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
from mpi4py import MPI

from hpcps.core.units import MiB
from hpcps.transport.base import Array, Bytes, Done
from hpcps.transport.chunking import PacedQueue, countdown, pieces
from hpcps.transport.requests import Requests
from hpcps.transport.world import World

__all__ = ["Collectives"]

_MAX_INFLIGHT = 4
"""Collectives in flight: enough to fill the links, few enough for the first bucket to finish first."""
_PIECE_BYTES = 8 * MiB
_AVOID_IN_PLACE = MPI.get_vendor()[0] == "Open MPI"
"""Avoid MPI_IN_PLACE: Open MPI then uses a binomial tree, which is 2.5 times slower on 4 hosts."""
_REDUCTIONS = {1: (MPI.BYTE, MPI.BOR), 4: (MPI.FLOAT, MPI.SUM), 8: (MPI.DOUBLE, MPI.SUM)}
"""Datatype and operation by item size."""


class Collectives:
    """The collectives of one rank; `Transport` documents them. Collective: all ranks construct it.

    Initially the group consists of all workers. Buckets use a duplicate of its communicator: they may wait for a
    device, so their order relative to the group's other collectives varies.

    Attributes:
        buckets: the queue of `reduce`.
        num_others: the other collectives in flight.
    """

    def __init__(self, world: World, workers: Sequence[int], requests: Requests) -> None:
        self.buckets = PacedQueue(_MAX_INFLIGHT)
        self.num_others = 0
        self._requests = requests
        self._rank = world.rank
        self._workers = sorted(workers)
        self._spare: list[Bytes] = []
        self._all = world.control.Split(0 if world.rank in workers else MPI.UNDEFINED, world.rank)
        self._group: MPI.Comm = MPI.COMM_NULL
        self._comm: MPI.Comm = MPI.COMM_NULL
        if world.rank in workers:
            self.join(workers)

    def join(self, members: Sequence[int]) -> None:
        """Switch to this rank's new group while nothing is in flight. Collective over the workers."""
        _free(self._comm, self._group)
        self._members = sorted(members)
        self._group = self._all.Split(self._members[0], self._rank)
        self._comm = self._group.Dup()

    def free(self) -> None:
        """Free the communicators."""
        _free(self._comm, self._group, self._all)

    def reduce(self, buffer: Array, done: Done, *, root: int | None = None) -> None:
        """Sum a bucket."""
        parts = pieces(buffer, _PIECE_BYTES)
        count = countdown(len(parts), done)
        for part in parts:
            self.buckets.add(1, partial(self._start_reduce, part, root), count)

    def allreduce(self, buffer: Array, done: Done, *, everyone: bool) -> None:
        """Sum another buffer."""
        datatype, op = _REDUCTIONS[buffer.itemsize]
        comm = self._all if everyone else self._group
        self._wait([comm.Iallreduce(MPI.IN_PLACE, [part, datatype], op=op) for part in pieces(buffer)], buffer, done)

    def broadcast(self, buffer: Bytes, done: Done, *, root: int) -> None:
        """Copy a buffer to all workers."""
        index = self._workers.index(root)
        self._wait([self._all.Ibcast([part, MPI.BYTE], root=index) for part in pieces(buffer)], buffer, done)

    def _wait(self, requests: Sequence[MPI.Request], buffer: Array, done: Done) -> None:
        def finish(_kept: Array = buffer) -> None:  # mpi4py's request of a reduction does not keep it alive
            self.num_others -= 1
            done()

        self.num_others += 1
        count = countdown(len(requests), finish)
        for request in requests:
            self._requests.add(request, lambda _: count())

    def _start_reduce(self, part: Array, root: int | None, then: Callable[..., None]) -> None:
        own = [part, _REDUCTIONS[part.dtype.itemsize][0]]
        scratch: list[Bytes] = []
        source: object = MPI.IN_PLACE
        if root in (None, self._rank) and _AVOID_IN_PLACE:
            scratch = [self._spare.pop() if self._spare else np.empty(_PIECE_BYTES, np.uint8)]
            copy = scratch[0][: part.nbytes].view(part.dtype)
            np.copyto(copy, part)
            source = [copy, own[1]]

        def finish(_: MPI.Status, _kept: Array = part) -> None:
            self._spare += scratch
            then()

        if root is None:
            request = self._comm.Iallreduce(source, own)
        elif root == self._rank:
            request = self._comm.Ireduce(source, own, root=self._comm.rank)
        else:
            request = self._comm.Ireduce(own, None, root=self._members.index(root))
        self._requests.add(request, finish)


def _free(*comms: MPI.Comm) -> None:
    for comm in comms:
        if comm != MPI.COMM_NULL:
            comm.Free()
