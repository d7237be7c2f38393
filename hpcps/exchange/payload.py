"""The wire format of a chunk (codec, size, optional checksum), the streams that carry it, and their counters."""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from hpcps import kernels
from hpcps.compression import dispatch
from hpcps.compression.encoder import fits
from hpcps.core.codecs import NONE, Codec, CodecSpec
from hpcps.core.layout import WIRE_DTYPES
from hpcps.errors import ProtocolError
from hpcps.exchange.plan import Chunk, ExchangePlan
from hpcps.transport.base import Array, Bytes
from hpcps.transport.tags import Stream

__all__ = ["AGGREGATOR_HOP", "Format", "Hop", "RELAY_HOP", "Traffic", "push_format", "response_format"]

_CHECKSUM_BYTES = 8


class Hop(NamedTuple):
    """The streams to and from a rank that sums chunks."""

    push: Stream
    response: Stream


AGGREGATOR_HOP = Hop(Stream.PUSH, Stream.RESPONSE)
RELAY_HOP = Hop(Stream.RACK_PUSH, Stream.RACK_RESPONSE)


class Format:
    """The wire format of a chunk. A codec that would not shrink the chunk is replaced by ``none``.

    Args:
        codec: the codec in the plan.
        numel: elements of the chunk.
        dtype: dtype of the chunk.
        checksum: append a checksum to the payload.

    Attributes:
        num_bytes: maximum payload size.
        keep: the number of elements that top-k sends.
        is_plain: the payload is the raw elements, so it can be sent and received in place.
    """

    def __init__(self, codec: str, numel: int, dtype: str, checksum: bool) -> None:
        spec = CodecSpec.parse(codec)
        if not fits(spec, numel=numel, dtype=dtype) or (spec.codec is Codec.FP32 and dtype == "float32"):
            spec = NONE
        self.spec = spec
        self.codec = int(spec.codec)
        self.is_lossy = spec.codec is not Codec.NONE
        self.is_plain = not (self.is_lossy or checksum)
        self.num_bytes = spec.wire_bytes(numel, WIRE_DTYPES[dtype]) + _CHECKSUM_BYTES * checksum
        self.keep = spec.keep(numel)
        self._checksum = checksum

    def encode(self, values: Array, out: Bytes, residual: Array | None) -> tuple[Bytes, int]:
        """Return the payload, a view of ``out``, and the number of non-finite elements, which skip the residual."""
        num_bytes, num_not_finite = dispatch.encode(self.codec, values, out, residual=residual, keep=self.keep)
        return self.seal(out[:num_bytes], out), num_not_finite

    def seal(self, payload: Bytes, out: Bytes) -> Bytes:
        """Return the payload plus its checksum in ``out``, or the payload itself if checksums are off."""
        if not self._checksum:
            return payload
        out[: payload.size] = payload
        out[payload.size :][:_CHECKSUM_BYTES] = np.array([kernels.checksum(payload)], "<i8").view(np.uint8)
        return out[: payload.size + _CHECKSUM_BYTES]

    def open(self, received: Bytes, source: int) -> Bytes:
        """Verify the checksum and return the payload without it.

        Raises:
            ProtocolError: the payload is corrupted.
        """
        if not self._checksum:
            return received
        payload = received[:-_CHECKSUM_BYTES]
        if kernels.checksum(payload) != int.from_bytes(received[-_CHECKSUM_BYTES:].tobytes(), "little"):
            raise ProtocolError(
                f"cannot accept a gradient chunk from rank {source}: its checksum does not match its payload; check for"
                " faulty memory or network hardware",
                op="exchange",
            )
        return payload


_format = functools.lru_cache(maxsize=1024)(Format)


def push_format(plan: ExchangePlan, chunk: Chunk, node: int) -> Format:
    """Return the format in which a node pushes a chunk."""
    segment = plan.segments[chunk.segment]
    return _format(segment.push[node], chunk.end - chunk.begin, segment.dtype, plan.checksum)


def response_format(plan: ExchangePlan, chunk: Chunk) -> Format:
    """Return the format of a chunk's sum."""
    segment = plan.segments[chunk.segment]
    if plan.is_sharded:  # the sum crosses no link
        return _format("none", chunk.end - chunk.begin, segment.dtype, False)
    return _format(segment.response, chunk.end - chunk.begin, segment.dtype, plan.checksum)


@dataclass(slots=True)
class Traffic:
    """Counters since the channel opened. The progress thread writes them; any thread may read them.

    Args:
        sent_bytes: payloads written to other ranks, on both hops.
        raw_bytes: their uncompressed size.
        received_bytes: payloads read from other ranks.
    """

    sent_bytes: int = 0
    raw_bytes: int = 0
    received_bytes: int = 0

    def note_sent(self, num_bytes: int, *, raw_bytes: int) -> None:
        """Count written payloads."""
        self.sent_bytes += num_bytes
        self.raw_bytes += raw_bytes
