"""Sums over a group, each at the member that wants it: the parts go round the ring, inside each host first.

    each member    adds the parts that come to its own, in one order, and sends on what that makes
    the root       has the sum; where everybody wants it, it goes round once more

All members begin their sums in the same order, so a number names a sum. This is the alternative to MPI's collectives
for an optimizer on the servers: within a host it is three times faster. Communication thread only.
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
    """A sum under way at this member."""

    buffer: Array
    root: int
    everybody: bool
    finish: Callable[[], None]
    missing: deque[int]
    """Members whose parts are not added yet, in the order in which they will be."""
    parts: dict[int, Message] = field(default_factory=dict)
    total: Message | None = None
    num_leaving: int = 0
    """Letters that still read the buffer."""
    is_up: bool = False
    """All parts are added, and what they make went on."""
    is_whole: bool = False
    """The buffer holds the sum of all members."""


class Sums:
    """The sums of one member.

    Args:
        transport: this rank's end.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._rank = transport.rank
        transport.handlers |= {Tag.PART: self.on_part, Tag.TOTAL: self.on_total}
        self._coming = InOrder(transport)
        self._ring: Ring | None = None
        self.num_begun = 0
        self._sums: dict[int, _Sum] = {}
        self._early: dict[int, dict[int, Message]] = {}
        """By sum and member: parts that came before this member began."""

    def join(self, ring: Ring) -> None:
        """Belong to another group; no sum is under way in either."""
        self._ring, self.num_begun = ring, 0

    def queue(
        self,
        buffer: Array,
        root: int,
        *,
        everybody: bool,
        is_there: Callable[[], bool] | None,
        finish: Callable[[], None],
        by_mpi: bool = False,
    ) -> None:
        """`begin` a sum, or give it to MPI, once ``is_there`` says that it is filled and all before it have begun."""
        begin = partial(self.begin, buffer, root, everybody=everybody, finish=finish)
        if by_mpi:
            begin = partial(self._transport.reduce, buffer, finish, root=None if everybody else root)
        self._coming.call(begin, when=is_there)

    def begin(self, buffer: Array, root: int, *, everybody: bool, finish: Callable[[], None]) -> None:
        """Give this member's part; all members begin their sums in the same order.

        Args:
            buffer: the part; the sum stands here at the end, or anything where this member does not get it.
            root: member that gets the sum.
            everybody: so do all others.
            finish: called when the buffer is this member's again.
        """
        assert self._ring is not None  # `join` comes first
        number = self.num_begun
        self.num_begun += 1
        sources = deque(self._ring.sources(self._rank, root))
        sum_ = _Sum(buffer, root, everybody, finish, sources, self._early.pop(number, {}))
        self._sums[number] = sum_
        self._go_on(number, sum_)

    def on_part(self, message: Message) -> None:
        """A part came."""
        (number,) = _NUMBER.unpack(message.head)
        sum_ = self._sums.get(number)
        if sum_ is None:
            self._early.setdefault(number, {})[message.source] = message
            return
        sum_.parts[message.source] = message
        self._go_on(number, sum_)

    def on_total(self, message: Message) -> None:
        """The sum came round."""
        (number,) = _NUMBER.unpack(message.head)
        self._sums[number].total = message
        self._go_on(number, self._sums[number])

    def _go_on(self, number: int, sum_: _Sum) -> None:
        """Do what can be done by now."""
        while sum_.missing and sum_.missing[0] in sum_.parts:
            part = sum_.parts.pop(sum_.missing.popleft())
            np.add(sum_.buffer, part.body.view(sum_.buffer.dtype), out=sum_.buffer)
            part.release()
        if sum_.missing:
            return
        ring = self._ring
        assert ring is not None  # `join` came first
        if not sum_.is_up:
            sum_.is_up = True
            sum_.is_whole = self._rank == sum_.root
            if not sum_.is_whole:
                self._send(number, sum_, Tag.PART, [ring.goal(self._rank, sum_.root)])
            elif sum_.everybody:
                self._send(number, sum_, Tag.TOTAL, ring.following(self._rank, sum_.root))
        if sum_.total is not None and sum_.num_leaving == 0:
            message, sum_.total, sum_.is_whole = sum_.total, None, True
            np.copyto(sum_.buffer, message.body.view(sum_.buffer.dtype))
            message.release()
            self._send(number, sum_, Tag.TOTAL, ring.following(self._rank, sum_.root))
        is_over = sum_.num_leaving == 0 and (sum_.is_whole or not sum_.everybody)
        if is_over and self._sums.pop(number, None) is not None:
            sum_.finish()

    def _send(self, number: int, sum_: _Sum, tag: Tag, ranks: Sequence[int]) -> None:
        sum_.num_leaving += len(ranks)

        def left(_: float) -> None:
            sum_.num_leaving -= 1
            self._go_on(number, sum_)

        turn = number if tag is Tag.PART else self.num_begun
        for rank in ranks:
            self._transport.send(rank, tag, _NUMBER.pack(number), sum_.buffer.view(np.uint8), left, turn=turn)
