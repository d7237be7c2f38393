"""Letters between ranks: a head, and a body of any size that goes the quickest way there is.

    small          the body stands in the envelope
    on one host    the envelope says where the body lies; the receiver reads it there, and says when it is done with it
    one-sided      the body of a push follows through the server's window (`windows`)
    else           the body follows as a message, into memory that the receiver has ready; it may lie on a device

Letters of one pair and tag are handed on in the order in which they were sent. Large bodies leave a rank in one order,
few at a time, so that the first ones are at work elsewhere while the last are still under way; one that is not taken
holds the others up for a moment only. Communication thread only, but for ``Message.release``.
"""

from __future__ import annotations

import struct
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial

import numpy as np
from mpi4py import MPI

from hpcps.core.units import GiB
from hpcps.errors import ProtocolError
from hpcps.transport.base import NO_BYTES, Bytes, Done, Message
from hpcps.transport.chunking import body_pieces
from hpcps.transport.requests import Requests
from hpcps.transport.shared_memory import Buffers, Place, SharedMemory
from hpcps.transport.tags import NUM_BODIES, Stream, Tag
from hpcps.transport.wakeup import PeerWakeups
from hpcps.transport.windows import Windows

__all__ = ["Done", "Messenger"]

ENVELOPE_BYTES = 4000
"""Below the size from which on any MPI asks the receiver first."""
_LAYOUT = struct.Struct("<qqqqqq")
"""Number, bytes of head and body, and the place of the body: its process, or one of the three below."""
_INSIDE, _FOLLOWS, _PUT = -1, -2, -3
_ROOM_BYTES = ENVELOPE_BYTES - _LAYOUT.size
_MOST_NUMBERS = _ROOM_BYTES // 8
_ALIGN_BYTES = 64
_LARGE_BYTES = 32 * 1024
"""Bodies from this size on wait for their turn."""
_NUM_AT_ONCE = 4
_PATIENCE_S = 0.05
"""A body that takes longer to leave holds nobody up any more: its receiver may be at work, or gone."""
_LOOK_AGAIN_S = 0.01
"""After this time the letters that wait are looked at although nothing changed."""
_LONGEST_BYTES = {Tag.CONTROL: GiB}
"""A longer one was never sent; all others are checked against the shard that they name."""


@dataclass(slots=True, eq=False)
class _Outgoing:
    rank: int
    tag: Tag
    head: bytes
    body: Bytes
    done: Done | None
    turn: int
    is_put: bool
    began_s: float = 0.0

    @property
    def fits_envelope(self) -> bool:
        """True if the body is small, and in the host's memory."""
        is_small = len(self.head) + self.body.size <= _ROOM_BYTES
        return is_small and not self.is_put and isinstance(self.body, np.ndarray)


@dataclass(slots=True, eq=False)
class _Incoming:
    message: Message
    head_bytes: int
    missing_bytes: int
    """Of the message that follows, until it is here."""


class Messenger:
    """Letters of one rank.

    Args:
        envelopes: communicator of the envelopes.
        bodies: communicator of the bodies.
        requests: of this rank.
        memory: this rank's shared memory.
        neighbours: ranks that can read it, and whose memory this one can read.
        at_once: by tag, bodies that a receiver may hold of one sender at a time; the others wait at the sender.
        kinds: by tag, the class of its letters where it is not `Message`.
        deliver: takes each letter.
        call: lets the communication thread carry something out soon (any thread).
        windows: of the job; None: it has none.

    Attributes:
        put_targets: servers to which the bodies of this worker's pushes go one-sided.
    """

    def __init__(
        self,
        envelopes: MPI.Intracomm,
        bodies: MPI.Intracomm,
        *,
        requests: Requests,
        memory: SharedMemory,
        neighbours: PeerWakeups,
        at_once: Mapping[Tag, int],
        kinds: Mapping[Tag, type[Message]],
        deliver: Callable[[Tag, Message], None],
        call: Callable[[Callable[[], None]], None],
        windows: Windows | None = None,
    ) -> None:
        self.put_targets: frozenset[int] = frozenset()
        self._windows = windows
        self._envelopes = envelopes
        self._bodies = bodies
        self._requests = requests
        self._memory = memory
        self.buffers = Buffers(memory)
        self._neighbours = neighbours
        self._near = neighbours.ranks
        self._at_once = at_once
        self._kinds = kinds
        self._deliver = deliver
        self._call = call
        self.sent = np.zeros(envelopes.size, np.int64)
        """Envelopes sent to each rank."""
        self.received = np.zeros(envelopes.size, np.int64)
        self._number = 0
        self._waiting: dict[tuple[int, Tag], deque[_Outgoing]] = {}
        self._stuck_until_s = 0.0
        """No letter that waits can leave before, unless something changes."""
        self._leaving: list[_Outgoing] = []
        self._num_envelopes = 0
        """Those that MPI has not taken yet."""
        self._lent: dict[int, _Outgoing] = {}
        """By number: letters whose bodies are read where they lie."""
        self._held: dict[int, tuple[int, Tag]] = {}
        """By number: whom a letter went to whose body counts until the receiver is done with it."""
        self._num_held: Counter[tuple[int, Tag]] = Counter()
        self._incoming: dict[tuple[int, Tag], deque[_Incoming]] = {}
        self._num_coming = 0
        self._done_with: dict[int, list[int]] = {}
        for peer in range(envelopes.size):
            if peer != envelopes.rank:
                self._expect(peer, np.empty(ENVELOPE_BYTES, np.uint8))

    @property
    def moving(self) -> bool:
        """True while something is on its way, which each look moves on."""
        return bool(self._leaving or self._waiting or self._num_coming or self._num_envelopes)

    @property
    def at_rest(self) -> bool:
        """True if all that was sent has left, and all that was lent is back."""
        return not (self._leaving or self._waiting or self._lent or self._held or self._num_envelopes)

    # --- out -------------------------------------------------------------------------------------------

    def send(
        self, rank: int, tag: Tag, head: bytes, body: Bytes = NO_BYTES, done: Done | None = None, *, turn: int = 0
    ) -> None:
        """Send a letter.

        Args:
            rank: another rank.
            tag: what it is for.
            head: its text.
            body: contiguous; it stays as it is until ``done`` is called. For another host it may be on a device.
            done: called when the body may be changed again.
            turn: of large bodies that wait, the one with the lowest leaves first.
        """
        if len(head) > _ROOM_BYTES:
            body = np.concatenate([np.frombuffer(head, np.uint8), np.zeros(-len(head) % _ALIGN_BYTES, np.uint8), body])
        is_put = tag is Tag.PUSH and rank in self.put_targets and body.size > 0 and isinstance(body, np.ndarray)
        message = _Outgoing(rank, tag, head, body, done, turn, is_put)
        line = rank, tag
        if is_put or line in self._waiting or not (rank in self._near or message.fits_envelope):
            self._waiting.setdefault(line, deque()).append(message)
            self._stuck_until_s = 0.0
            self.send_waiting()
        else:
            self._go(message)

    def send_waiting(self) -> bool:
        """Let the next large bodies leave if it is their turn; True if one did."""
        if not self._waiting or (now_s := time.monotonic()) < self._stuck_until_s:
            return False
        self._stuck_until_s = now_s + _LOOK_AGAIN_S
        busy = {message.rank for message in self._leaving if message.began_s > now_s - _PATIENCE_S}
        one_left = False
        for line in sorted(self._waiting, key=lambda line: self._waiting[line][0].turn):
            queue = self._waiting[line]
            while queue and self._may_leave(queue[0], busy):
                message = queue.popleft()
                if message.body.size >= _LARGE_BYTES:
                    busy.add(message.rank)
                self._go(message)
                one_left = True
            if not queue:
                del self._waiting[line]
        return one_left

    def _may_leave(self, message: _Outgoing, busy: Collection[int]) -> bool:
        if message.tag in self._at_once and self._num_held[message.rank, message.tag] >= self._at_once[message.tag]:
            return False
        return message.body.size < _LARGE_BYTES or (message.rank not in busy and len(busy) < _NUM_AT_ONCE)

    def _go(self, message: _Outgoing) -> None:
        """Send a letter whose turn it is, the way that is quickest for it."""
        if message.fits_envelope:
            self._send_envelope(message, _INSIDE)
            self._finish_soon(message)
        elif message.rank in self._near and not message.is_put:
            self._lend(message)
        else:
            self._send_envelope(message, _PUT if message.is_put else _FOLLOWS)
            self._leaving.append(message)
            if message.tag in self._at_once:
                self._held[self._number] = message.rank, message.tag
                self._num_held[message.rank, message.tag] += 1
            if message.is_put and self._windows is not None:
                self._windows.write(message.rank, Stream.BODY_PUT, message.body, partial(self._left, message))
            else:
                self._send_pieces(message, self._number % NUM_BODIES)

    def is_near(self, rank: int) -> bool:
        """True for a rank of this host, which reads bodies where they lie."""
        return rank in self._near

    def _send_pieces(self, message: _Outgoing, tag: int) -> None:
        """Send a body, few pieces at a time; until they have left no other one may have its tag, see ``NUM_BODIES``."""
        parts = body_pieces(message.body, message.tag)
        sends = [partial(self._bodies.Isend, [piece, MPI.BYTE], dest=message.rank, tag=tag) for piece in parts]
        self._requests.add_in_turn(sends, lambda: self._left(message), at_once=_NUM_AT_ONCE, are_sends=True)

    def _send_envelope(self, message: _Outgoing, way: int, place: Place | None = None) -> None:
        self._number += 1
        message.began_s = time.monotonic()
        where = place or (way, 0, 0)
        text = _LAYOUT.pack(self._number, len(message.head), message.body.size, *where)
        if len(message.head) <= _ROOM_BYTES:
            text += message.head
        if way == _INSIDE and place is None:
            text += message.body.tobytes()
        self.sent[message.rank] += 1
        words = np.frombuffer(text, np.uint8)
        request = self._envelopes.Isend([words, MPI.BYTE], dest=message.rank, tag=message.tag)
        if not self._requests.has_left(request):
            self._num_envelopes += 1
            self._requests.add_send(request, lambda _, kept=words: self._envelope_left(message.rank))  # type: ignore[misc]
        self._neighbours.ring(message.rank)

    def _envelope_left(self, rank: int) -> None:
        self._num_envelopes -= 1
        self._neighbours.ring(rank)

    def _lend(self, message: _Outgoing) -> None:
        """Let the receiver read the body here; one that lies elsewhere is copied first."""
        place = self._memory.place_of(message.body)
        if place is None:
            whole = self.buffers.take(message.body.size)
            copy = whole[: message.body.size]
            np.copyto(copy, message.body)
            self._finish_soon(message)
            message.body, message.done = copy, lambda began_s: self.buffers.give(whole)
            place = self._memory.place_of(copy)
        self._send_envelope(message, _INSIDE, place)
        self._lent[self._number] = message

    def _left(self, message: _Outgoing) -> None:
        self._leaving.remove(message)
        self._stuck_until_s = 0.0
        self._finish(message)
        self.send_waiting()

    def _finish_soon(self, message: _Outgoing) -> None:
        """Later, for whoever hears of it may send more."""
        if message.done is not None:
            self._call(partial(message.done, time.monotonic()))

    @staticmethod
    def _finish(message: _Outgoing) -> None:
        if message.done is not None:
            message.done(message.began_s)

    def _take_back(self, number: int) -> None:
        """The receiver is done with a letter's body."""
        line = self._held.pop(number, None)
        if line is None:
            self._finish(self._lent.pop(number))
        else:
            self._num_held[line] -= 1
            self._stuck_until_s = 0.0

    # --- in --------------------------------------------------------------------------------------------

    def _expect(self, source: int, text: Bytes) -> None:
        """Be ready for the next envelope of a rank."""

        def came(status: MPI.Status) -> None:
            tag, words = Tag(status.Get_tag()), text[: status.Get_count(MPI.BYTE)].tobytes()
            self._expect(source, text)
            self.received[source] += 1
            self._open_envelope(source, tag, words)

        self._requests.add(self._envelopes.Irecv([text, MPI.BYTE], source=source, tag=MPI.ANY_TAG), came)

    def _open_envelope(self, source: int, tag: Tag, text: bytes) -> None:
        number, head_bytes, body_bytes, *where = _LAYOUT.unpack_from(text)
        if min(head_bytes, body_bytes) < 0 or body_bytes > _LONGEST_BYTES.get(tag, 1024 * GiB):
            raise ProtocolError(
                f"cannot take a letter from rank {source}: got sizes of {head_bytes} and {body_bytes} bytes for"
                f" {tag.name}; run the same hpcps on every rank",
                rank=self._envelopes.rank,
                op=tag.name.lower(),
            )
        rest = text[_LAYOUT.size :]
        if tag is Tag.DONE_WITH:
            for (done_with,) in struct.iter_unpack("<q", rest):
                self._take_back(done_with)
            self.send_waiting()
            return
        follows = where[0] in (_FOLLOWS, _PUT)
        if follows:
            body = NO_BYTES
        elif where[0] == _INSIDE:
            body = np.frombuffer(rest, np.uint8)[head_bytes:].copy()
        else:
            body = self._memory.read(Place(*where), body_bytes)
        message = self._kinds.get(tag, Message)(source, rest[:head_bytes], body)
        if where[0] >= 0:
            message.on_release = lambda: self._call(lambda: self._give_back(source, number))
        missing_bytes = body_bytes if follows else 0
        message.began_s = time.monotonic() if missing_bytes else 0.0
        incoming = _Incoming(message, head_bytes, missing_bytes)
        self._incoming.setdefault((source, tag), deque()).append(incoming)
        if missing_bytes:
            self._receive(incoming, number, (source, tag), is_put=where[0] == _PUT)
        else:
            self._hand_on((source, tag))

    def _hand_on(self, name: tuple[int, Tag]) -> None:
        """Deliver what is here of one sender and tag, in order."""
        queue = self._incoming[name]
        while queue and not queue[0].missing_bytes:
            incoming = queue.popleft()
            message = incoming.message
            if incoming.head_bytes > _ROOM_BYTES:
                message.head = message.body[: incoming.head_bytes].tobytes()
                message.body = message.body[incoming.head_bytes + -incoming.head_bytes % _ALIGN_BYTES :]
            self._deliver(name[1], message)

    def _receive(self, incoming: _Incoming, number: int, name: tuple[int, Tag], *, is_put: bool) -> None:
        source, tag = name
        whole = self.buffers.take(incoming.missing_bytes)
        body = incoming.message.body = whole[: incoming.missing_bytes]
        self._num_coming += 1

        def here() -> None:
            incoming.missing_bytes = 0
            self._num_coming -= 1
            self._hand_on(name)

        def done_with() -> None:
            self.buffers.give(whole)
            if tag in self._at_once:
                self._give_back(source, number)

        incoming.message.on_release = lambda: self._call(done_with)
        if is_put and self._windows is not None:
            self._windows.read(source, Stream.BODY_PUT, body, lambda _: here())
            return
        place = number % NUM_BODIES
        parts = body_pieces(body, tag)
        receives = [partial(self._bodies.Irecv, [piece, MPI.BYTE], source=source, tag=place) for piece in parts]
        self._requests.add_in_turn(receives, here, at_once=_NUM_AT_ONCE)

    def _give_back(self, source: int, number: int) -> None:
        """Tell the sender of a letter that nobody here needs its body; several are told of together."""
        numbers = self._done_with.setdefault(source, [])
        numbers.append(number)
        if len(numbers) == 1:
            self._call(lambda: self._tell_done(source))

    def _tell_done(self, source: int) -> None:
        numbers = self._done_with.pop(source)
        for at in range(0, len(numbers), _MOST_NUMBERS):
            some = numbers[at : at + _MOST_NUMBERS]
            self.send(source, Tag.DONE_WITH, struct.pack(f"<{len(some)}q", *some))
