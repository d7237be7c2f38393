"""Point-to-point messages: a header, and a body of any size that takes the fastest available path.

    small        the body is inlined in the envelope
    same host    the envelope locates the body in shared memory; the receiver reads it in place, then releases it
    one-sided    the body of a push follows through the server's RMA window (`windows`)
    otherwise    the body, which may be in device memory, follows as MPI messages into a buffer of the receiver

Messages with the same sender, receiver and tag are delivered in order. A rank sends only a few large bodies at a time,
so that receivers can process the first while the last are in flight. A body that is not received blocks the others only
briefly. Progress thread only, except for ``Message.release``.
"""

from __future__ import annotations

import struct
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import KW_ONLY, dataclass
from functools import partial

import numpy as np
from mpi4py import MPI

from hpcps.core.units import GiB
from hpcps.errors import version_error
from hpcps.transport.base import NO_BYTES, Bytes, Done, Message
from hpcps.transport.chunking import body_pieces
from hpcps.transport.envelopes import ENVELOPE_BYTES, post_receives
from hpcps.transport.requests import Requests
from hpcps.transport.shared_memory import Buffers, Place, SharedMemory
from hpcps.transport.tags import NUM_BODIES, Stream, Tag
from hpcps.transport.wakeup import PeerWakeups
from hpcps.transport.windows import Windows

__all__ = ["Messenger"]

_LAYOUT = struct.Struct("<qqqqqq")
"""Sequence number, header size, body size, and the body's `Place`, whose process may be one of the three codes below.
"""
_INLINE = -1
_FOLLOWS = -2
_PUT = -3
_INLINE_BYTES = ENVELOPE_BYTES - _LAYOUT.size
_MAX_RELEASES = _INLINE_BYTES // 8
_ALIGN_BYTES = 64
_LARGE_BYTES = 32 * 1024
"""Bodies of at least this size queue for a send slot."""
_MAX_INFLIGHT = 4
_STALL_S = 0.05
"""A send that takes longer stops blocking others: its receiver may be busy or dead."""
_RECHECK_S = 0.01
"""Interval at which queued messages are rechecked even if nothing changed."""
_MAX_BODY_BYTES = {Tag.CONTROL: GiB}
"""A larger size means a corrupt envelope. Sizes of other tags are checked against the shard that they name."""


@dataclass(slots=True, eq=False)
class _Outgoing:
    rank: int
    tag: Tag
    head: bytes
    body: Bytes
    done: Done | None
    is_put: bool
    began_s: float = 0.0

    @property
    def fits_envelope(self) -> bool:
        """True if the body is small and in host memory."""
        is_small = len(self.head) + self.body.size <= _INLINE_BYTES
        return is_small and not self.is_put and isinstance(self.body, np.ndarray)


@dataclass(slots=True, eq=False)
class _Incoming:
    message: Message
    head_bytes: int
    missing_bytes: int
    """Size of the body that is still to arrive; 0 once it has."""


@dataclass(eq=False, repr=False)
class Messenger:
    """Sends and receives the messages of one rank.

    Args:
        envelopes: communicator for envelopes.
        bodies: communicator for bodies.
        requests: this rank's pending MPI requests.
        memory: this rank's shared memory.
        local_peers: the ranks that share memory with this one.
        max_inflight: by tag, how many unreleased bodies a receiver may hold from one sender; the rest queue here.
        kinds: by tag, the message class if it is not `Message`.
        deliver: receives each complete message.
        call: schedules a function on the progress thread; thread-safe.
        windows: the job's RMA windows, if it has any.
        wildcards: receives for any source work.
    """

    envelopes: MPI.Intracomm
    bodies: MPI.Intracomm
    _: KW_ONLY
    requests: Requests
    memory: SharedMemory
    local_peers: PeerWakeups
    max_inflight: Mapping[Tag, int]
    kinds: Mapping[Tag, type[Message]]
    deliver: Callable[[Tag, Message], None]
    call: Callable[[Callable[[], None]], None]
    windows: Windows | None = None
    wildcards: bool = False

    def __post_init__(self) -> None:
        self.buffers = Buffers(self.memory)
        self._local_ranks = self.local_peers.ranks
        self.sent = np.zeros(self.envelopes.size, np.int64)
        """Number of envelopes sent to each rank."""
        self.received = np.zeros(self.envelopes.size, np.int64)
        self._number = 0
        self._waiting: dict[tuple[int, Tag], deque[_Outgoing]] = {}
        self._blocked_until_s = 0.0
        """Until this time no queued message can be sent, unless the state changes."""
        self._sending: list[_Outgoing] = []
        self._num_envelopes = 0
        """Envelope sends that have not completed."""
        self._shared: dict[int, _Outgoing] = {}
        """By sequence number: messages whose bodies the receiver reads in shared memory."""
        self._held: dict[int, tuple[int, Tag]] = {}
        """By sequence number: receiver and tag of each body that counts against ``max_inflight``."""
        self._num_held: Counter[tuple[int, Tag]] = Counter()
        self._incoming: dict[tuple[int, Tag], deque[_Incoming]] = {}
        self._num_receiving = 0
        self._released: dict[int, list[int]] = {}
        post_receives(self.envelopes, self.requests, self._open_envelope, wildcards=self.wildcards)

    @property
    def has_inflight(self) -> bool:
        """True while a transfer needs polling to advance."""
        return bool(self._sending or self._waiting or self._num_receiving or self._num_envelopes)

    @property
    def is_idle(self) -> bool:
        """True if all sends have completed and receivers have released all bodies."""
        return not (self._sending or self._waiting or self._shared or self._held or self._num_envelopes)

    # --- sending ---------------------------------------------------------------------------------------

    def send(
        self,
        rank: int,
        tag: Tag,
        head: bytes,
        body: Bytes = NO_BYTES,
        done: Done | None = None,
        *,
        one_sided: bool = False,
    ) -> None:
        """See `Transport.send`. A body for another host may be in device memory.

        With ``one_sided``, a body in host memory goes through the receiving server's window.
        """
        if len(head) > _INLINE_BYTES:
            body = np.concatenate([np.frombuffer(head, np.uint8), np.zeros(-len(head) % _ALIGN_BYTES, np.uint8), body])
        is_put = one_sided and body.size > 0 and isinstance(body, np.ndarray)
        message = _Outgoing(rank, tag, head, body, done, is_put)
        route = rank, tag
        if is_put or route in self._waiting or not (rank in self._local_ranks or message.fits_envelope):
            self._waiting.setdefault(route, deque()).append(message)
            self._blocked_until_s = 0.0
            self.send_waiting()
        else:
            self._start(message)

    def send_waiting(self) -> bool:
        """Start the queued messages that may go now; return whether there were any."""
        if not self._waiting or (now_s := time.monotonic()) < self._blocked_until_s:
            return False
        self._blocked_until_s = now_s + _RECHECK_S
        busy = {message.rank for message in self._sending if message.began_s > now_s - _STALL_S}
        any_started = False
        for route, queue in list(self._waiting.items()):
            while queue and self._may_start(queue[0], busy):
                message = queue.popleft()
                if message.body.size >= _LARGE_BYTES:
                    busy.add(message.rank)
                self._start(message)
                any_started = True
            if not queue:
                del self._waiting[route]
        return any_started

    def _may_start(self, message: _Outgoing, busy: Collection[int]) -> bool:
        limit = self.max_inflight.get(message.tag)
        if limit is not None and self._num_held[message.rank, message.tag] >= limit:
            return False
        return message.body.size < _LARGE_BYTES or (message.rank not in busy and len(busy) < _MAX_INFLIGHT)

    def _start(self, message: _Outgoing) -> None:
        """Send a message by its fastest path."""
        if message.fits_envelope:
            self._send_envelope(message, _INLINE)
            self._finish_soon(message)
        elif message.rank in self._local_ranks and not message.is_put:
            self._send_shared(message)
        else:
            self._send_envelope(message, _PUT if message.is_put else _FOLLOWS)
            self._sending.append(message)
            if message.tag in self.max_inflight:
                self._held[self._number] = message.rank, message.tag
                self._num_held[message.rank, message.tag] += 1
            if message.is_put and self.windows is not None:
                self.windows.write(message.rank, Stream.BODY_PUT, message.body, partial(self._on_sent, message))
            else:
                self._send_pieces(message, self._number % NUM_BODIES)

    def _send_pieces(self, message: _Outgoing, tag: int) -> None:
        """Send a body a few pieces at a time. Its tag must stay unique until they complete; see ``NUM_BODIES``."""
        parts = body_pieces(message.body, message.tag)
        sends = [partial(self.bodies.Isend, [piece, MPI.BYTE], dest=message.rank, tag=tag) for piece in parts]
        self.requests.add_batch(sends, lambda: self._on_sent(message), max_inflight=_MAX_INFLIGHT)

    def _send_envelope(self, message: _Outgoing, path: int, place: Place | None = None) -> None:
        self._number += 1
        message.began_s = time.monotonic()
        where = place or (path, 0, 0)
        envelope = _LAYOUT.pack(self._number, len(message.head), message.body.size, *where)
        if len(message.head) <= _INLINE_BYTES:
            envelope += message.head
        if path == _INLINE and place is None:
            envelope += message.body.tobytes()
        self.sent[message.rank] += 1
        data = np.frombuffer(envelope, np.uint8)
        request = self.envelopes.Isend([data, MPI.BYTE], dest=message.rank, tag=message.tag)
        if not request.Test():
            self._num_envelopes += 1
            self.requests.add(request, lambda _, kept=data: self._on_envelope_sent(message.rank))  # type: ignore[misc]
        self.local_peers.notify(message.rank)

    def _on_envelope_sent(self, rank: int) -> None:
        self._num_envelopes -= 1
        self.local_peers.notify(rank)

    def _send_shared(self, message: _Outgoing) -> None:
        """Let the receiver read the body in shared memory; copy it there first if necessary."""
        place = self.memory.place_of(message.body)
        if place is None:
            buffer = self.buffers.take(message.body.size)
            copy = buffer[: message.body.size]
            np.copyto(copy, message.body)
            self._finish_soon(message)
            message.body = copy
            message.done = lambda began_s: self.buffers.give(buffer)
            place = self.memory.place_of(copy)
        self._send_envelope(message, _INLINE, place)
        self._shared[self._number] = message

    def _on_sent(self, message: _Outgoing) -> None:
        self._sending.remove(message)
        self._blocked_until_s = 0.0
        self._finish(message)
        self.send_waiting()

    def _finish_soon(self, message: _Outgoing) -> None:
        """Defer the callback, because it may send more messages."""
        if message.done is not None:
            self.call(partial(message.done, time.monotonic()))

    @staticmethod
    def _finish(message: _Outgoing) -> None:
        if message.done is not None:
            message.done(message.began_s)

    def _on_released(self, number: int) -> None:
        """Handle the receiver's release of a body."""
        route = self._held.pop(number, None)
        if route is None:
            self._finish(self._shared.pop(number))
        else:
            self._num_held[route] -= 1
            self._blocked_until_s = 0.0

    # --- receiving -------------------------------------------------------------------------------------

    def _open_envelope(self, source: int, tag_number: int, envelope: bytes) -> None:
        self.received[source] += 1
        tag = Tag(tag_number)
        number, head_bytes, body_bytes, *where = _LAYOUT.unpack_from(envelope)
        if min(head_bytes, body_bytes) < 0 or body_bytes > _MAX_BODY_BYTES.get(tag, 1024 * GiB):
            raise version_error(
                f"cannot receive a message from rank {source}: got sizes of {head_bytes} and {body_bytes} bytes for"
                f" {tag.name}",
                rank=self.envelopes.rank,
                op=tag.name.lower(),
            )
        rest = envelope[_LAYOUT.size :]
        if tag is Tag.RELEASE:
            for (released,) in struct.iter_unpack("<q", rest):
                self._on_released(released)
            self.send_waiting()
            return
        follows = where[0] in (_FOLLOWS, _PUT)
        if follows:
            body = NO_BYTES
        elif where[0] == _INLINE:
            body = np.frombuffer(rest, np.uint8)[head_bytes:].copy()
        else:
            body = self.memory.read(Place(*where), body_bytes)
        message = self.kinds.get(tag, Message)(source, rest[:head_bytes], body)
        if where[0] >= 0:
            message.on_release = lambda: self.call(lambda: self._queue_release(source, number))
        missing_bytes = body_bytes if follows else 0
        message.began_s = time.monotonic() if missing_bytes else 0.0
        incoming = _Incoming(message, head_bytes, missing_bytes)
        self._incoming.setdefault((source, tag), deque()).append(incoming)
        if missing_bytes:
            self._receive(incoming, number, (source, tag), is_put=where[0] == _PUT)
        else:
            self._deliver_ready((source, tag))

    def _deliver_ready(self, name: tuple[int, Tag]) -> None:
        """Deliver the complete messages of one sender and tag, in order."""
        queue = self._incoming[name]
        while queue and not queue[0].missing_bytes:
            incoming = queue.popleft()
            message = incoming.message
            if incoming.head_bytes > _INLINE_BYTES:
                message.head = message.body[: incoming.head_bytes].tobytes()
                message.body = message.body[incoming.head_bytes + -incoming.head_bytes % _ALIGN_BYTES :]
            self.deliver(name[1], message)

    def _receive(self, incoming: _Incoming, number: int, name: tuple[int, Tag], *, is_put: bool) -> None:
        source, tag = name
        buffer = self.buffers.take(incoming.missing_bytes)
        body = incoming.message.body = buffer[: incoming.missing_bytes]
        self._num_receiving += 1

        def on_body() -> None:
            incoming.missing_bytes = 0
            self._num_receiving -= 1
            self._deliver_ready(name)

        def release() -> None:
            self.buffers.give(buffer)
            if tag in self.max_inflight:
                self._queue_release(source, number)

        incoming.message.on_release = lambda: self.call(release)
        if is_put and self.windows is not None:
            self.windows.read(source, Stream.BODY_PUT, body, lambda _: on_body())
            return
        place = number % NUM_BODIES
        parts = body_pieces(body, tag)
        receives = [partial(self.bodies.Irecv, [piece, MPI.BYTE], source=source, tag=place) for piece in parts]
        self.requests.add_batch(receives, on_body, max_inflight=_MAX_INFLIGHT)

    def _queue_release(self, source: int, number: int) -> None:
        """Notify the sender that a body was released. Notifications are batched."""
        numbers = self._released.setdefault(source, [])
        numbers.append(number)
        if len(numbers) == 1:
            self.call(lambda: self._send_releases(source))

    def _send_releases(self, source: int) -> None:
        numbers = self._released.pop(source)
        for at in range(0, len(numbers), _MAX_RELEASES):
            batch = numbers[at : at + _MAX_RELEASES]
            self.send(source, Tag.RELEASE, struct.pack(f"<{len(batch)}q", *batch))
