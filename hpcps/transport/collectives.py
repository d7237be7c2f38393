"""Sums of gradient buckets by MPI's own collectives, on a sub-communicator of the sync group. Progress thread only."""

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

__all__ = ["Collectives"]

_AT_ONCE = 4
"""Collectives in flight: enough to fill the links, few enough for the first bucket to finish first."""
_PIECE_BYTES = 8 * MiB
_DATATYPES = {4: MPI.FLOAT, 8: MPI.DOUBLE}
_COPIES = MPI.get_vendor()[0] == "Open MPI"
"""For a sum in place it takes a binomial tree, which is 2.5 times slower on 4 hosts."""


class Collectives:
    """Those of one worker.

    Args:
        requests: of this rank.

    Attributes:
        reduced_bytes: all that this rank has given to a collective.
    """

    def __init__(self, requests: Requests) -> None:
        self.reduced_bytes = 0
        self._requests = requests
        self._comm: MPI.Comm = MPI.COMM_NULL
        self._members: Sequence[int] = ()
        self._waiting: deque[tuple[Array, int | None, Callable[[], None]]] = deque()
        self._num_flying = 0
        self._spare: list[Bytes] = []

    @property
    def moving(self) -> bool:
        """True while a collective is in flight."""
        return self._num_flying > 0

    def join(self, group: MPI.Comm, members: Sequence[int]) -> None:
        """Belong to another group, with nothing in flight. Collective over its members, which are in rank order.

        Buckets get a duplicate: they may wait for a device, so their order among the group's other collectives varies.
        """
        self.leave()
        self._comm, self._members = group.Dup(), members

    def leave(self) -> None:
        """Free the communicator."""
        if self._comm != MPI.COMM_NULL:
            self._comm.Free()

    def reduce(self, buffer: Array, done: Callable[[], None], *, root: int | None) -> None:
        """See `Transport.reduce`."""
        parts = pieces(buffer, _PIECE_BYTES)
        num_left = len(parts)

        def one_less() -> None:
            nonlocal num_left
            num_left -= 1
            if num_left == 0:
                done()

        self.reduced_bytes += buffer.nbytes
        self._waiting += ((part, root, one_less) for part in parts)
        self._start_waiting()

    def _start_waiting(self) -> None:
        while self._waiting and self._num_flying < _AT_ONCE:
            self._num_flying += 1
            self._start(*self._waiting.popleft())

    def _start(self, part: Array, root: int | None, done: Callable[[], None]) -> None:
        own, scratch = [part, _DATATYPES[part.dtype.itemsize]], None
        place = None if root is None else self._members.index(root)
        source: object = MPI.IN_PLACE
        if place in (None, self._comm.rank) and _COPIES:
            scratch = self._spare.pop() if self._spare else np.empty(_PIECE_BYTES, np.uint8)
            copy = scratch[: part.nbytes].view(part.dtype)
            np.copyto(copy, part)
            source = [copy, own[1]]
        if place is None:
            request = self._comm.Iallreduce(source, own)
        elif place == self._comm.rank:
            request = self._comm.Ireduce(source, own, root=place)
        else:
            request = self._comm.Ireduce(own, None, root=place)
        self._requests.add(request, partial(self._ended, scratch, done))

    def _ended(self, scratch: Bytes | None, done: Callable[[], None], _: MPI.Status) -> None:
        self._num_flying -= 1
        if scratch is not None:
            self._spare.append(scratch)
        self._start_waiting()
        done()
