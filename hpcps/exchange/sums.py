"""Ring reduction over a group: partial sums are reduced within each host first, then around the ring to the root.

    each member    adds the incoming partial sums to its own in a fixed order, and forwards the result
    the root       has the total; for an all-reduce it broadcasts it around the ring

All members start their sums in the same order, so a sequence number identifies a sum. With the optimizer on the servers
this is the alternative to MPI's collectives; within a host it is three times faster. Progress thread only.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from hpcps.exchange.ring import Ring
from hpcps.transport.base import Array, Message, Transport
from hpcps.transport.in_order import InOrder
from hpcps.transport.tags import Tag

__all__ = ["Sums"]

_NUMBER = struct.Struct("<q")


@dataclass(slots=True, eq=False)
class _Sum:
    """A sum in progress at this member."""

    buffer: Array
    root: int
    all_members: bool
    finish: Callable[[], None]
    missing: deque[int]
    """Members whose parts are still to be added, in summation order."""
    parts: dict[int, Message] = field(default_factory=dict)
    total: Message | None = None
    num_sending: int = 0
    """Pending sends that read the buffer."""
    is_forwarded: bool = False
    """All parts were added, and the result was forwarded."""
    has_total: bool = False
    """The buffer holds the sum over all members."""


class Sums:
    """The ring reductions of one member."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._rank = transport.rank
        transport.handlers |= {Tag.PART: self.on_part, Tag.TOTAL: self.on_total}
        self._pending = InOrder(transport)
        self._ring: Ring | None = None
        self.num_begun = 0
        self._sums: dict[int, _Sum] = {}
        self._early: dict[int, dict[int, Message]] = {}
        """By sequence number and sender: parts that arrived before this member started the sum."""

    def join(self, ring: Ring) -> None:
        """Switch to another group. No sum may be in progress in either group."""
        self._ring = ring
        self.num_begun = 0

    def queue(
        self,
        buffer: Array,
        root: int,
        *,
        all_members: bool,
        is_ready: Callable[[], bool] | None,
        finish: Callable[[], None],
        by_mpi: bool = False,
    ) -> None:
        """Start a sum, on the ring or through MPI, once its buffer is filled and all earlier sums have started."""
        begin = partial(self.begin, buffer, root, all_members=all_members, finish=finish)
        if by_mpi:
            begin = partial(self._transport.reduce, buffer, finish, root=None if all_members else root)
        self._pending.call(begin, when=is_ready)

    def begin(self, buffer: Array, root: int, *, all_members: bool, finish: Callable[[], None]) -> None:
        """Start a ring reduction. All members start their sums in the same order.

        Args:
            buffer: this member's contribution; receives the sum, or is undefined if this member does not get it.
            root: the member that gets the sum.
            all_members: all other members get it too.
            finish: called when the buffer may be used again.
        """
        assert self._ring is not None  # `join` comes first
        number = self.num_begun
        self.num_begun += 1
        sources = deque(self._ring.sources(self._rank, root))
        sum_ = _Sum(buffer, root, all_members, finish, sources, self._early.pop(number, {}))
        self._sums[number] = sum_
        self._advance(number, sum_)

    def on_part(self, message: Message) -> None:
        """Handle an incoming partial sum."""
        (number,) = _NUMBER.unpack(message.head)
        sum_ = self._sums.get(number)
        if sum_ is None:
            self._early.setdefault(number, {})[message.source] = message
            return
        sum_.parts[message.source] = message
        self._advance(number, sum_)

    def on_total(self, message: Message) -> None:
        """Handle the broadcast of the total."""
        (number,) = _NUMBER.unpack(message.head)
        self._sums[number].total = message
        self._advance(number, self._sums[number])

    def _advance(self, number: int, sum_: _Sum) -> None:
        """Advance a sum as far as the received messages allow."""
        while sum_.missing and sum_.missing[0] in sum_.parts:
            part = sum_.parts.pop(sum_.missing.popleft())
            np.add(sum_.buffer, part.body.view(sum_.buffer.dtype), out=sum_.buffer)
            part.release()
        if sum_.missing:
            return
        ring = self._ring
        assert ring is not None  # `join` comes first
        if not sum_.is_forwarded:
            sum_.is_forwarded = True
            sum_.has_total = self._rank == sum_.root
            if not sum_.has_total:
                self._send(number, sum_, Tag.PART, [ring.reduce_target(self._rank, sum_.root)])
            elif sum_.all_members:
                self._send(number, sum_, Tag.TOTAL, ring.next_ranks(self._rank, sum_.root))
        if sum_.total is not None and sum_.num_sending == 0:
            message = sum_.total
            sum_.total = None
            sum_.has_total = True
            np.copyto(sum_.buffer, message.body.view(sum_.buffer.dtype))
            message.release()
            self._send(number, sum_, Tag.TOTAL, ring.next_ranks(self._rank, sum_.root))
        is_done = sum_.num_sending == 0 and (sum_.has_total or not sum_.all_members)
        if is_done and self._sums.pop(number, None) is not None:
            sum_.finish()

    def _send(self, number: int, sum_: _Sum, tag: Tag, ranks: Sequence[int]) -> None:
        sum_.num_sending += len(ranks)

        def on_sent(_: float) -> None:
            sum_.num_sending -= 1
            self._advance(number, sum_)

        turn = number if tag is Tag.PART else self.num_begun
        for rank in ranks:
            self._transport.send(rank, tag, _NUMBER.pack(number), sum_.buffer.view(np.uint8), on_sent, turn=turn)
