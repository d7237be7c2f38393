"""Moves all buffers between ranks: the chunks of sums, and the bodies of pushes, responses and other messages.

    chunk of a sum ───────────────────▶ the link's queue ──▶ synchronous send
    body ──▶ pieces ──▶ the peer's lane ──▶ (merges only) ──▶ standard send, or a put into the server's window

A synchronous send completes when the receiver has matched it, so the link's limit bounds the data in socket buffers and
switch queues. If it is too low, the link idles between acknowledgements; if too high, urgent data waits.
The piece of a merge starts only while no chunk waits for the link. It does not count against that limit, and each peer
has its own lanes, so a slow or stalled receiver delays neither the sums nor other receivers. Progress thread only.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial

from mpi4py import MPI

from hpcps.core.units import KiB, MiB
from hpcps.transport.base import Bytes, Done
from hpcps.transport.chunking import PacedQueue, Start, countdown, pieces
from hpcps.transport.requests import Requests
from hpcps.transport.tags import Stream, Tag
from hpcps.transport.wakeup import PeerWakeups
from hpcps.transport.windows import NUM_SLOTS, Windows

__all__ = ["Streams"]

_DEFAULT_LIMIT_BYTES = 16 * MiB
_NUM_PIECES = NUM_SLOTS // 2
"""Pieces in flight in a lane, at each end. `windows` relies on this bound."""
_NUM_READS = 16
"""Posted reads of a stream from one peer. Every poll tests them all, and a large gradient has thousands of chunks."""
_EAGER_BYTES, _RENDEZVOUS_BYTES = 60 * KiB, 256 * KiB
"""Piece sizes of bulk messages. They flow in both directions at once, and a rendezvous acknowledgement queues behind
all data that travels in its direction. Open MPI's eager limit over TCP is 64 KiB."""
_MAX_EAGER_BODY_BYTES = 4 * MiB
"""Largest bulk message that is sent eagerly: the receiver's MPI may have to buffer it, and it fills the link's queue.
"""
_EAGER_COST = 0.25
"""An eager piece counts as this fraction of another one."""


class Streams:
    """The streams of one rank.

    Args:
        comm: their communicator.
        requests: this rank's pending MPI requests.
        local_peers: the ranks of this host, which need an explicit wakeup.
        windows: the job's RMA windows, if it has any.

    Attributes:
        queue: the link's queue.
        num_inflight: the writes, and the pieces in either direction, that need polling to advance.
        local: their number for each rank of this host that has any.
    """

    def __init__(
        self, comm: MPI.Intracomm, *, requests: Requests, local_peers: PeerWakeups, windows: Windows | None
    ) -> None:
        self.queue = PacedQueue(_DEFAULT_LIMIT_BYTES)
        self.num_inflight = 0
        self.local: Counter[int] = Counter()
        self._comm = comm
        self._requests = requests
        self._local_peers = local_peers
        self._windows = windows
        self._lanes: dict[tuple[int, Tag, bool], PacedQueue] = defaultdict(partial(PacedQueue, _NUM_PIECES))
        self._reads: dict[tuple[int, Stream], PacedQueue] = defaultdict(partial(PacedQueue, _NUM_READS))

    def write(self, rank: int, stream: Stream, buffer: Bytes, done: Done) -> None:
        """See `Transport.write`."""
        start = partial(self._start, rank, partial(self._post, self._comm.Issend, rank, stream, buffer))
        self.queue.add(buffer.size, start, done, priority=stream)

    def read(self, rank: int, stream: Stream, buffer: Bytes, done: Callable[[int], None]) -> None:
        """See `Transport.read`."""

        def start(release: Done) -> None:
            self._requests.add(self._comm.Irecv(buffer, rank, stream), partial(_count, done, stream, release))

        self._reads[rank, stream].add(1, start)

    def cancel_reads(self, stream: Stream) -> None:
        """See `Transport.cancel_reads`."""
        for rank in range(self._comm.size):
            self._reads.pop((rank, stream), None)
        self._requests.cancel(lambda then: isinstance(then, partial) and then.func is _count and then.args[1] is stream)

    def piece_bytes(self, tag: Tag, num_bytes: int) -> int:
        """Return the size of the pieces in which this rank sends a body. A lane holds about the link's limit."""
        if tag is Tag.BULK:
            return _EAGER_BYTES if num_bytes <= _MAX_EAGER_BODY_BYTES else _RENDEZVOUS_BYTES
        return max(_RENDEZVOUS_BYTES, self.queue.limit // _NUM_PIECES)

    def transfer(
        self, rank: int, tag: Tag, body: Bytes, done: Done, *, piece_bytes: int, is_send: bool, is_merge: bool = False
    ) -> None:
        """Send or receive a body. Both ends give the same piece size, and keep the order of the bodies of a tag."""
        cost = _EAGER_COST if piece_bytes == _EAGER_BYTES else 1
        move: Callable[..., None] = partial(self._post, self._comm.Isend if is_send else self._comm.Irecv, rank, tag)
        if tag is Tag.PUT and self._windows is not None:
            move = partial(self._windows.put if is_send else self._windows.take, rank)
            piece_bytes = min(piece_bytes, self._windows.slot_bytes)
        parts = pieces(body, piece_bytes)
        count = countdown(len(parts), done)
        for part in parts:
            start: Start = partial(self._start, rank, partial(move, part))
            if is_merge:
                start = partial(self.queue.add, 0, start, priority=Stream.MERGE)
            self._lanes[rank, tag, is_send].add(cost, start, count)

    def _post(
        self, call: Callable[..., MPI.Request], rank: int, tag: int, buffer: Bytes, then: Callable[..., None]
    ) -> None:
        self._requests.add(call([buffer, MPI.BYTE], rank, tag), then)

    def _start(self, rank: int, start: Start, then: Done) -> None:
        self.num_inflight += 1
        start(partial(self._on_complete, rank, then))
        if rank in self._local_peers.ranks:
            self.local[rank] += 1
            self._local_peers.notify(rank)

    def _on_complete(self, rank: int, then: Done, *_: object) -> None:
        self.num_inflight -= 1
        if rank in self.local:
            self.local -= Counter([rank])
        then()


def _count(done: Callable[[int], None], _: Stream, release: Done, status: MPI.Status) -> None:
    release()
    done(status.count)
