"""Carries the payloads of the two-hop exchange between any two ranks, and from a rank to itself without a copy.

A rank is often both a sender and the aggregator of a chunk, and none of its roles needs to know that. Runs on the
progress thread only; any thread may read the counters.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import numpy as np

from hpcps import kernels
from hpcps.errors import ProtocolError
from hpcps.transport.base import Bytes, Done, Transport
from hpcps.transport.tags import Stream
from hpcps.transport.timeline import nothing

__all__ = ["AGGREGATOR_HOP", "RELAY_HOP", "Hop", "Wire"]

_CHECKSUM_BYTES = 8


class Hop(NamedTuple):
    """The streams to and from a rank that sums chunks."""

    push: Stream
    response: Stream


AGGREGATOR_HOP = Hop(Stream.PUSH, Stream.RESPONSE)
RELAY_HOP = Hop(Stream.RACK_PUSH, Stream.RACK_RESPONSE)


class Wire:
    """One rank's streams.

    Attributes:
        has_checksums: a checksum follows each payload to another rank.
        sent_bytes: the payloads written to other ranks so far, on both hops.
        raw_bytes: their uncompressed size.
        received_bytes: the payloads read from other ranks.
    """

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self.has_checksums = False
        self.sent_bytes = self.raw_bytes = self.received_bytes = 0
        self._own_reads: dict[Stream, deque[Callable[[Bytes], None]]] = defaultdict(deque)

    def write(self, rank: int, stream: Stream, payload: Bytes, done: Done = nothing, *, raw_bytes: int) -> None:
        """Like `Transport.write`. A write to this rank needs a posted read, and completes at once."""
        if rank == self.transport.rank:
            self._own_reads[stream].popleft()(payload)
            done()
            return
        self.sent_bytes += payload.size
        self.raw_bytes += raw_bytes if payload.size else 0
        if self.has_checksums:
            payload = np.concatenate([payload, _checksum(payload)])
        self.transport.write(rank, stream, payload, done)

    def read(self, rank: int, stream: Stream, buffer: Bytes, done: Callable[[Bytes], None]) -> None:
        """Call ``done`` with a rank's next payload. That must fit the buffer, but may be in other memory."""
        if rank == self.transport.rank:
            self._own_reads[stream].append(done)
            return
        if self.has_checksums:
            buffer = np.empty(buffer.size + _CHECKSUM_BYTES, np.uint8)
        self.transport.read(rank, stream, buffer, partial(self._on_read, rank, buffer, done))

    def cancel_reads(self, stream: Stream) -> None:
        """See `Transport.cancel_reads`."""
        self._own_reads[stream].clear()
        self.transport.cancel_reads(stream)

    def _on_read(self, rank: int, buffer: Bytes, done: Callable[[Bytes], None], size: int) -> None:
        payload = buffer[: size - _CHECKSUM_BYTES * self.has_checksums]
        if self.has_checksums and not np.array_equal(_checksum(payload), buffer[payload.size : size]):
            raise ProtocolError(
                f"cannot accept a gradient chunk from rank {rank}: its checksum does not match its payload; check for"
                " faulty memory or network hardware",
                op="exchange",
            )
        self.received_bytes += payload.size
        done(payload)


def _checksum(payload: Bytes) -> Bytes:
    return np.array([kernels.checksum(payload)], "<i8").view(np.uint8)
