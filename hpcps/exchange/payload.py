"""A chunk on the wire: its codec, its size, and an optional checksum behind it. Chooses nothing."""

from __future__ import annotations

import functools

import numpy as np

from hpcps import kernels
from hpcps.compression.encoder import fits
from hpcps.compression.spec import Codec, CodecSpec
from hpcps.core.plan import WIRE_DTYPES
from hpcps.errors import ProtocolError
from hpcps.exchange.plan import Chunk, ExchangePlan
from hpcps.transport.base import Array, Bytes

__all__ = ["Format", "push_format", "reply_format"]

_CHECKSUM_BYTES = 8


class Format:
    """How so many elements travel. A codec that would not make them smaller is not used.

    Args:
        codec: as the plan names it.
        numel: elements of the chunk.
        dtype: its dtype.
        checksum: the payload carries one.

    Attributes:
        num_bytes: of the largest payload.
        is_plain: the payload is the elements themselves, so it can be sent and received in place.
    """

    def __init__(self, codec: str, numel: int, dtype: str, checksum: bool) -> None:
        spec = CodecSpec.parse(codec)
        if not fits(spec, numel=numel, dtype=dtype) or (spec.codec is Codec.FP32 and dtype == "float32"):
            spec = CodecSpec(codec=Codec.NONE)
        self.spec = spec
        self.codec = int(spec.codec)
        self.is_lossy = spec.codec is not Codec.NONE
        self.is_plain = not (self.is_lossy or checksum)
        self.num_bytes = spec.wire_bytes(numel, WIRE_DTYPES[dtype]) + _CHECKSUM_BYTES * checksum
        self._keep = spec.keep(numel)
        self._checksum = checksum

    def encode(self, values: Array, out: Bytes, residual: Array | None) -> tuple[Bytes, int]:
        """The payload, which lies in ``out``, and how many elements were not finite; those never enter the residual."""
        num_bytes, num_not_finite = kernels.encode(self.codec, values, out, residual=residual, keep=self._keep)
        return self.seal(out[:num_bytes], out), num_not_finite

    def seal(self, payload: Bytes, out: Bytes) -> Bytes:
        """A payload with its checksum, in ``out``; itself where it needs none."""
        if not self._checksum:
            return payload
        out[: payload.size] = payload
        out[payload.size :][:_CHECKSUM_BYTES] = np.array([kernels.checksum(payload)], "<i8").view(np.uint8)
        return out[: payload.size + _CHECKSUM_BYTES]

    def open(self, came: Bytes, source: int) -> Bytes:
        """The payload without its checksum.

        Raises:
            ProtocolError: it is damaged.
        """
        if not self._checksum:
            return came
        payload = came[:-_CHECKSUM_BYTES]
        if kernels.checksum(payload) != int.from_bytes(came[-_CHECKSUM_BYTES:].tobytes(), "little"):
            raise ProtocolError(
                f"cannot accept a gradient chunk from rank {source}: its checksum does not fit its payload; look for"
                " faulty memory or network hardware",
                op="exchange",
            )
        return payload


_format = functools.lru_cache(maxsize=1024)(Format)


def push_format(plan: ExchangePlan, chunk: Chunk, node: int) -> Format:
    """Of a node's part of a chunk."""
    segment = plan.segments[chunk.segment]
    return _format(segment.push[node], chunk.end - chunk.begin, segment.dtype, plan.checksum)


def reply_format(plan: ExchangePlan, chunk: Chunk) -> Format:
    """Of the sum of a chunk."""
    segment = plan.segments[chunk.segment]
    return _format(segment.reply, chunk.end - chunk.begin, segment.dtype, plan.checksum)
