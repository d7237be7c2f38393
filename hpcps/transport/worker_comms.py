"""The communicators of all workers and of this worker's group, with their all-reduce and broadcast."""

from __future__ import annotations

from collections.abc import Sequence

from mpi4py import MPI

from hpcps.transport.base import Array, Bytes
from hpcps.transport.world import World

__all__ = ["WorkerComms"]

_REDUCTIONS = {1: (MPI.BYTE, MPI.BOR), 4: (MPI.FLOAT, MPI.SUM), 8: (MPI.DOUBLE, MPI.SUM)}
"""Datatype and operation by item size."""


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
        return (self._all if everyone else self.group).Iallreduce(MPI.IN_PLACE, [buffer, datatype], op=op)

    def broadcast(self, buffer: Bytes, *, root: int) -> MPI.Request:
        """Start a broadcast to all workers from the worker with index ``root``."""
        return self._all.Ibcast([buffer, MPI.BYTE], root=root)

    def free(self) -> None:
        """Free both communicators."""
        for comm in (self.group, self._all):
            if comm != MPI.COMM_NULL:
                comm.Free()
