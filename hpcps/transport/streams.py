"""Streams over MPI: one synchronous send or put per buffer, with a limit on the bytes in flight.

A send completes when the receiver has matched it, so the limit bounds the data in socket buffers and switch queues. If
it is too low, the link idles between acknowledgements; if too high, urgent data waits. Progress thread only.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from mpi4py import MPI

from hpcps.core.units import MiB
from hpcps.transport.base import Bytes
from hpcps.transport.requests import Requests
from hpcps.transport.tags import ONE_SIDED, Stream
from hpcps.transport.wakeup import PeerWakeups
from hpcps.transport.windows import Windows

__all__ = ["Streams"]

_DEFAULT_LIMIT_BYTES = 16 * MiB


class Streams:
    """The streams of one rank.

    Args:
        comm: their communicator.
        requests: this rank's pending MPI requests.
        local_peers: the ranks of this host, which need an explicit wakeup.
        windows: carry the one-sided streams, if the job has RMA windows.
    """

    def __init__(
        self, comm: MPI.Intracomm, *, requests: Requests, local_peers: PeerWakeups, windows: Windows | None = None
    ) -> None:
        self._windows = windows
        self.limit_bytes = _DEFAULT_LIMIT_BYTES
        self.num_local = 0
        """Writes in flight to ranks of this host."""
        self._comm = comm
        self._requests = requests
        self._local_peers = local_peers
        self._local_ranks = local_peers.ranks
        self._queues: dict[Stream, deque[tuple[int, Stream, Bytes, Callable[[], None] | None]]] = {
            stream: deque() for stream in sorted(Stream)
        }
        self._inflight_bytes = self._num_inflight = 0
        self._is_closed = False

    @property
    def has_inflight(self) -> bool:
        """True while a write is in flight."""
        return self._num_inflight > 0

    def write(self, rank: int, stream: Stream, buffer: Bytes, done: Callable[[], None] | None) -> None:
        """See `Transport.write`."""
        if self._is_closed:
            return
        if self._inflight_bytes < self.limit_bytes:  # implies that the queues are empty
            self._start(rank, stream, buffer, done)
        else:
            self._queues[ONE_SIDED.get(stream, stream)].append((rank, stream, buffer, done))

    def read(self, rank: int, stream: Stream, buffer: Bytes, done: Callable[[int], None]) -> None:
        """See `Transport.read`."""
        if self._windows is not None and stream in ONE_SIDED:
            self._windows.read(rank, stream, buffer, done)
        else:
            self._requests.add(self._comm.Irecv(buffer, rank, stream), partial(_count, done, stream))

    def cancel_reads(self, stream: Stream) -> None:
        """See `Transport.cancel_reads`."""
        if self._windows is not None:
            self._windows.cancel_reads(stream)
        self._requests.cancel(lambda then: isinstance(then, partial) and then.func is _count and then.args[1] is stream)

    def close(self) -> None:
        """Drop queued writes and ignore new ones."""
        self._is_closed = True
        for queue in self._queues.values():
            queue.clear()

    def _start(self, rank: int, stream: Stream, buffer: Bytes, done: Callable[[], None] | None) -> None:
        self._inflight_bytes += buffer.size
        self._num_inflight += 1
        on_matched = partial(self._on_matched, rank, buffer, done)
        if self._windows is not None and stream in ONE_SIDED:
            self._windows.write(rank, stream, buffer, on_matched)
        else:
            self._requests.add(self._comm.Issend(buffer, rank, stream), on_matched)
        if rank in self._local_ranks:
            self.num_local += 1
            self._local_peers.notify(rank)

    def _on_matched(
        self, rank: int, buffer: Bytes, done: Callable[[], None] | None, _: MPI.Status | None = None
    ) -> None:
        self._inflight_bytes -= buffer.size
        self._num_inflight -= 1
        self.num_local -= rank in self._local_ranks
        for queue in self._queues.values():
            while queue and self._inflight_bytes < self.limit_bytes:
                self._start(*queue.popleft())
        if done is not None:
            done()


def _count(done: Callable[[int], None], _: Stream, status: MPI.Status) -> None:
    done(status.count)
