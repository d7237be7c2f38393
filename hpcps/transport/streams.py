"""Streams over MPI: one synchronous send per buffer, with a limit on the bytes in flight.

A send completes when the receiver has matched it, so the limit bounds the data in socket buffers and switch queues. If
it is too low, the link idles between acknowledgements; if too high, urgent data waits. Progress thread only.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial

from mpi4py import MPI

from hpcps.core.units import MiB
from hpcps.transport.base import Bytes, Done
from hpcps.transport.chunking import PacedQueue
from hpcps.transport.requests import Requests
from hpcps.transport.tags import Stream
from hpcps.transport.wakeup import PeerWakeups

__all__ = ["Streams"]

_DEFAULT_LIMIT_BYTES = 16 * MiB


class Streams:
    """The streams of one rank.

    Args:
        comm: their communicator.
        requests: this rank's pending MPI requests.
        local_peers: the ranks of this host, which need an explicit wakeup.
    """

    def __init__(self, comm: MPI.Intracomm, *, requests: Requests, local_peers: PeerWakeups) -> None:
        self.queue = PacedQueue(_DEFAULT_LIMIT_BYTES)
        self.local: Counter[int] = Counter()
        """The number of writes in flight to each rank of this host that has any."""
        self._comm = comm
        self._requests = requests
        self._local_peers = local_peers

    @property
    def has_inflight(self) -> bool:
        """True while a write is in flight."""
        return self.queue.num_inflight > 0

    def write(self, rank: int, stream: Stream, buffer: Bytes, done: Done) -> None:
        """See `Transport.write`."""
        start = partial(self._start, rank, stream, buffer)
        self.queue.add(buffer.size, start, done, priority=stream)

    def read(self, rank: int, stream: Stream, buffer: Bytes, done: Callable[[int], None]) -> None:
        """See `Transport.read`."""
        self._requests.add(self._comm.Irecv(buffer, rank, stream), partial(_count, done, stream))

    def cancel_reads(self, stream: Stream) -> None:
        """See `Transport.cancel_reads`."""
        self._requests.cancel(lambda then: isinstance(then, partial) and then.func is _count and then.args[1] is stream)

    def _start(self, rank: int, stream: Stream, buffer: Bytes, then: Callable[..., None]) -> None:
        if rank in self._local_peers.ranks:
            self.local[rank] += 1
            then = partial(self._on_local_match, rank, then)
        self._requests.add(self._comm.Issend(buffer, rank, stream), then)
        self._local_peers.notify(rank)

    def _on_local_match(self, rank: int, then: Done, *_: object) -> None:
        self.local -= Counter([rank])
        then()


def _count(done: Callable[[int], None], _: Stream, status: MPI.Status) -> None:
    done(status.count)
