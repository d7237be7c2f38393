"""All-reduce of a few numbers among a few workers of one host: each sends its own to all others. Progress thread only.

An MPI collective within a host advances only while it is polled, and that takes CPU time from the straggler for which
it waits. A message wakes its receiver instead.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

import numpy as np

from hpcps.errors import ChannelError
from hpcps.transport.base import Array, Message, Transport
from hpcps.transport.tags import Tag

__all__ = ["MAX_BYTES", "MAX_MEMBERS", "SmallSums"]

MAX_MEMBERS = 4
"""The number of messages grows with its square."""
MAX_BYTES = 3072
"""A buffer must fit into the envelope of a message."""


class SmallSums:
    """One sequence of sums, which all members start in the same order.

    Args:
        transport: this rank's transport.
        members: world ranks, ascending.
        tag: the tag of this sequence's messages.
    """

    def __init__(self, transport: Transport, members: Sequence[int], *, tag: Tag) -> None:
        self._transport = transport
        self._tag = tag
        self._parts: dict[int, deque[bytes]] = {rank: deque() for rank in members}
        self._open: deque[tuple[Array, Callable[[], None]]] = deque()
        transport.handlers[tag] = self._on_part

    def begin(self, buffer: Array, finish: Callable[[], None]) -> None:
        """Start an in-place sum of floats, or bitwise OR of bytes; ``finish`` is called when the buffer holds it."""
        own = buffer.tobytes()
        for rank in self._parts:
            if rank != self._transport.rank:
                self._transport.send(rank, self._tag, own)
        self._open.append((buffer, finish))
        self._add(self._transport.rank, own)

    def _on_part(self, message: Message) -> None:
        self._add(message.source, message.head)
        message.release()

    def _add(self, rank: int, part: bytes) -> None:
        self._parts[rank].append(part)
        if not all(self._parts.values()):
            return
        buffer, finish = self._open.popleft()
        parts = [queue.popleft() for queue in self._parts.values()]  # in rank order, so all get the same bits
        if any(len(each) != buffer.nbytes for each in parts):
            raise ChannelError(
                f"cannot sum over ranks {list(self._parts)}: got {list(map(len, parts))} bytes, need equal sizes; run"
                " the same collectives in the same order on all workers",
                rank=self._transport.rank,
            )
        rows = np.frombuffer(b"".join(parts), buffer.dtype).reshape(len(parts), *buffer.shape)
        with np.errstate(all="ignore"):  # a loss may be infinite
            (np.bitwise_or if buffer.itemsize == 1 else np.add).reduce(rows, out=buffer)
        finish()
