"""Point-to-point messages: a header, and a body of any size that takes the fastest available path.

    small        the body is inlined in the envelope
    same host    the envelope locates the body in shared memory; the receiver reads it in place, then releases it
    otherwise    the body, which may be in device memory, follows through `streams`; that of a push may be one-sided

Messages with the same sender, receiver and tag are delivered in order.
Progress thread only, except for ``Message.release``.
"""

from __future__ import annotations

import itertools
import struct
import time
from collections import defaultdict, deque
from dataclasses import KW_ONLY, dataclass
from functools import partial

import numpy as np
from mpi4py import MPI

from hpcps.core.units import GiB
from hpcps.errors import version_error
from hpcps.transport.base import NO_BYTES, Bytes, Done, Message, Transport
from hpcps.transport.chunking import pieces
from hpcps.transport.requests import Requests
from hpcps.transport.shared_memory import Place, SharedMemory
from hpcps.transport.streams import Streams
from hpcps.transport.tags import Tag
from hpcps.transport.timeline import nothing
from hpcps.transport.wakeup import PeerWakeups
from hpcps.transport.world import World

__all__ = ["ENVELOPE_BYTES", "Messenger"]

ENVELOPE_BYTES = 4000
"""Below the eager limit of every MPI."""
_LAYOUT = struct.Struct("<qqqqqq")
"""The number by which to report the release (0: do not), header size, body size, and the body's `Place`."""
_INLINE = -1
_FOLLOWS = -2
_PUT = -3
"""In place of the process of a `Place`. If the body follows, its piece size replaces the segment."""
_INLINE_BYTES = ENVELOPE_BYTES - _LAYOUT.size
_ALIGN_BYTES = 64
_MAX_BODY_BYTES = {Tag.CONTROL: GiB}
"""A larger size means a corrupt envelope. Sizes of other tags are checked against the shard that they name."""
_NUM_POSTED = 16
"""Every poll tests every posted receive. With more peers than this, one receive for any source replaces theirs."""


@dataclass(slots=True, eq=False)
class _Incoming:
    message: Message
    head_bytes: int
    is_complete: bool = False


@dataclass(eq=False, repr=False)
class Messenger:
    """Sends and receives the messages of one rank.

    Args:
        transport: has the handlers and the progress thread.
        world: its control communicator carries the envelopes.
        requests: this rank's pending MPI requests.
        memory: this rank's shared memory.
        local_peers: the ranks that share memory with this one.
        streams: carries the bodies that follow.

    Attributes:
        sent: the number of envelopes sent to each rank.
        received: the same of those received.
        num_inflight: the sent envelopes that need polling to advance.
        lent: by number, what to do once the receiver has released a body.
    """

    transport: Transport
    world: World
    _: KW_ONLY
    requests: Requests
    memory: SharedMemory
    local_peers: PeerWakeups
    streams: Streams

    def __post_init__(self) -> None:
        self.sent = np.zeros(self.world.size, np.int64)
        self.received = np.zeros(self.world.size, np.int64)
        self.num_inflight = 0
        self.lent: dict[int, Done] = {}
        self._numbers = itertools.count(1)
        self._incoming: dict[tuple[int, Tag], deque[_Incoming]] = defaultdict(deque)
        self._released: dict[int, list[int]] = {}
        self.transport.handlers[Tag.RELEASE] = self._on_releases
        sources = [peer for peer in range(self.world.size) if peer != self.world.rank]
        has_wildcards = self.world.library.startswith("Open MPI")  # they fail in MPICH with UCX over TCP
        for source in [MPI.ANY_SOURCE] if has_wildcards and len(sources) > _NUM_POSTED else sources:
            self._post_receive(source, np.empty(ENVELOPE_BYTES, np.uint8))

    def send(
        self,
        rank: int,
        tag: Tag,
        head: bytes,
        body: Bytes = NO_BYTES,
        done: Done = nothing,
        *,
        one_sided: bool = False,
        released: Done = nothing,
    ) -> None:
        """See `Transport.send`. A body for another host may be in device memory."""
        head_bytes = len(head)
        if head_bytes > _INLINE_BYTES:
            body = np.concatenate([np.frombuffer(head, np.uint8), np.zeros(-head_bytes % _ALIGN_BYTES, np.uint8), body])
            head = b""
        is_on_host = isinstance(body, np.ndarray)
        is_put = one_sided and body.size > 0 and is_on_host
        place: Place | None = None
        at_once = [done, released]
        on_release: Done = nothing
        if is_on_host and not is_put and len(head) + body.size <= _INLINE_BYTES:
            place = Place(_INLINE, 0, 0)
            head += body.tobytes()
        elif is_put or rank not in self.local_peers.ranks:
            at_once = []
            on_release = released
            place = Place(_PUT if is_put else _FOLLOWS, self.streams.piece_bytes(tag, body.size), 0)
            is_merge = self.transport.pushes_merges and tag in (Tag.PUSH, Tag.RESPONSE)
            lane = Tag.PUT if is_put else tag
            self.streams.transfer(rank, lane, body, done, piece_bytes=place.segment, is_send=True, is_merge=is_merge)
        elif place := self.memory.place_of(body):
            at_once = [released]
            on_release = done
        else:
            copy, on_release = self.memory.borrow(body.size)
            np.copyto(copy, body)
            place = self.memory.place_of(copy)
        assert place is not None  # a borrowed buffer is in shared memory
        number = 0
        if on_release is not nothing:
            self.lent[number := next(self._numbers)] = on_release
        self._send_envelope(rank, tag, _LAYOUT.pack(number, head_bytes, body.size, *place) + head)
        for callback in at_once:
            if callback is not nothing:  # deferred, because it may send more messages
                self.transport.call(callback)

    def _send_envelope(self, rank: int, tag: Tag, envelope: bytes) -> None:
        def on_sent(_: MPI.Status) -> None:
            self.num_inflight -= 1
            self.local_peers.notify(rank)

        self.sent[rank] += 1
        request = self.world.control.Isend([envelope, MPI.BYTE], rank, tag)
        if not request.Test():
            self.num_inflight += 1
            self.requests.add(request, on_sent)
        self.local_peers.notify(rank)

    def _post_receive(self, source: int, buffer: Bytes) -> None:
        request = self.world.control.Irecv([buffer, MPI.BYTE], source, MPI.ANY_TAG)
        self.requests.add(request, partial(self._on_envelope, source, buffer))

    def _on_envelope(self, posted_for: int, buffer: Bytes, status: MPI.Status) -> None:
        source = status.source
        tag = Tag(status.tag)
        rest = buffer[_LAYOUT.size : status.count].tobytes()
        number, head_bytes, body_bytes, *place = _LAYOUT.unpack_from(buffer.data)
        self._post_receive(posted_for, buffer)
        self.received[source] += 1
        follows = place[0] in (_FOLLOWS, _PUT)
        if min(head_bytes, body_bytes, place[1] - follows) < 0 or body_bytes > _MAX_BODY_BYTES.get(tag, 1024 * GiB):
            raise version_error(
                f"cannot receive a message from rank {source}: got sizes of {head_bytes} and {body_bytes} bytes for"
                f" {tag.name}",
                rank=self.world.rank,
                op=tag.name.lower(),
            )
        free: Done = nothing
        if follows:
            body, free = self.memory.borrow(body_bytes)
        elif place[0] == _INLINE:
            body = np.frombuffer(rest, np.uint8)[head_bytes:].copy()
        else:
            body = self.memory.read(Place(*place), body_bytes)

        def release() -> None:
            free()
            if number:
                self.transport.call(partial(self._queue_release, source, number))

        incoming = _Incoming(
            self.transport.kinds.get(tag, Message)(source, rest[:head_bytes], body, release), head_bytes
        )
        self._incoming[source, tag].append(incoming)
        if follows:
            incoming.message.began_s = time.monotonic()
            deliver = partial(self._deliver, tag, incoming)
            lane = Tag.PUT if place[0] == _PUT else tag
            self.streams.transfer(source, lane, body, deliver, piece_bytes=place[1], is_send=False)
        else:
            self._deliver(tag, incoming)

    def _deliver(self, tag: Tag, complete: _Incoming) -> None:
        """Deliver the complete messages of one sender and tag, in order."""
        complete.is_complete = True
        queue = self._incoming[complete.message.source, tag]
        while queue and queue[0].is_complete:
            incoming = queue.popleft()
            message = incoming.message
            if incoming.head_bytes > _INLINE_BYTES:
                message.head = message.body[: incoming.head_bytes].tobytes()
                message.body = message.body[incoming.head_bytes + -incoming.head_bytes % _ALIGN_BYTES :]
            self.transport.handlers[tag](message)

    def _queue_release(self, source: int, number: int) -> None:
        """Tell the sender of a release, together with those that are already queued on this thread."""
        if source not in self._released:
            self.transport.call(partial(self._send_releases, source))
        self._released.setdefault(source, []).append(number)

    def _send_releases(self, source: int) -> None:
        for numbers in pieces(np.array(self._released.pop(source), np.int64), _INLINE_BYTES):
            self.send(source, Tag.RELEASE, numbers.tobytes())

    def _on_releases(self, message: Message) -> None:
        for (number,) in struct.iter_unpack("q", message.head):
            self.lent.pop(number)()
