"""Keeps receives posted for the envelopes of all other ranks. Progress thread only.

Every poll tests every posted receive. A large job therefore posts a few for any source instead of one for each peer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import numpy as np
from mpi4py import MPI

from hpcps.transport.base import Bytes
from hpcps.transport.requests import Requests

__all__ = ["ENVELOPE_BYTES", "post_receives"]

ENVELOPE_BYTES = 4000
"""Below the eager limit of every MPI."""
NUM_WILDCARDS = 16

OnEnvelope = Callable[[int, int, bytes], None]
"""Gets the source, the tag and the content."""


def post_receives(comm: MPI.Intracomm, requests: Requests, then: OnEnvelope, *, wildcards: bool) -> None:
    """Call ``then`` for every envelope that arrives from now on; for those of one sender, in order."""
    if wildcards and comm.size - 1 > NUM_WILDCARDS:
        _Receives(comm, requests, then, source=MPI.ANY_SOURCE, number=NUM_WILDCARDS)
        return
    for peer in range(comm.size):
        if peer != comm.rank:
            _Receives(comm, requests, then, source=peer, number=1)


@dataclass(slots=True, eq=False)
class _Posted:
    buffer: Bytes
    arrived: tuple[int, int, bytes] | None = None


class _Receives:
    """Receives for one source. MPI matches them in the order of posting, but they may complete in another."""

    def __init__(self, comm: MPI.Intracomm, requests: Requests, then: OnEnvelope, *, source: int, number: int) -> None:
        self._comm = comm
        self._requests = requests
        self._then = then
        self._source = source
        self._posted: deque[_Posted] = deque()
        for _ in range(number):
            self._post(np.empty(ENVELOPE_BYTES, np.uint8))

    def _post(self, buffer: Bytes) -> None:
        self._posted.append(posted := _Posted(buffer))
        request = self._comm.Irecv([buffer, MPI.BYTE], source=self._source, tag=MPI.ANY_TAG)
        self._requests.add(request, partial(self._on_complete, posted))

    def _on_complete(self, posted: _Posted, status: MPI.Status) -> None:
        posted.arrived = status.Get_source(), status.Get_tag(), posted.buffer[: status.Get_count(MPI.BYTE)].tobytes()
        while (arrived := self._posted[0].arrived) is not None:
            self._post(self._posted.popleft().buffer)
            self._then(*arrived)
