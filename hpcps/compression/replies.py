"""Compressed replies: a group gets the difference between a shard's values and those that it holds.

The server tracks what each group holds by adding up the same payloads. So what a codec leaves out of one reply is part
of the next difference, which is error feedback, and the master weights are never rounded. A stream opens with full
values, and does so again whenever it was reset; the other end is ``worker/pull_responses.py``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from hpcps import kernels
from hpcps.comm.channel import Array
from hpcps.compression.encoder import fits
from hpcps.compression.rules import codec_of_replies
from hpcps.compression.spec import Codec, CodecSpec
from hpcps.protocol.messages import FULL, Kind, PushHeader

__all__ = ["Body", "ReplyStreams"]

logger = logging.getLogger(__name__)


class Body(NamedTuple):
    """What a reply carries, with the fields of its `ResponseHeader`."""

    data: Array
    codec: Codec = Codec.NONE
    base_version: int = FULL


@dataclass(slots=True)
class _Stream:
    """What a group holds of a shard."""

    values: Array
    version: int


class ReplyStreams:
    """Of all shards of one server. A group is named by the rank that pushes the shard for it.

    Args:
        memory: tells the bytes that this server may still use, 0: unknown. Streams take at most half of the first
            answer; groups beyond that get full values.
    """

    def __init__(self, memory: Callable[[], int]) -> None:
        self._memory = memory
        self._spare_bytes: float | None = None
        self._codecs: dict[int, dict[int, Codec]] = {}
        self._streams: dict[int, dict[int, _Stream]] = {}
        """Both by shard and rank."""
        self._generation = 0
        self._has_warned = False

    def note_push(self, header: PushHeader) -> None:
        """A frame has come: replies follow the codec of its sender's gradients."""
        if header.generation > self._generation:
            self._generation, self._codecs = header.generation, {}
            for key in list(self._streams):
                self.reset(key)
        if header.kind is not Kind.GRADIENT:
            self.reset(header.key)
        elif header.weight > 0:
            self._codecs.setdefault(header.key, {})[header.sender] = codec_of_replies(header.codec)

    def reset(self, key: int) -> None:
        """The next reply of a shard to each group has full values."""
        for rank in list(self._streams.get(key, ())):
            self._close(key, rank)

    def encode(self, key: int, rank: int, values: Array, *, version: int, is_new: bool) -> Body:
        """The reply to a gradient; full values are the array itself.

        Only a version that no reply has had yet (``is_new``) opens a stream. So a base version names one set of values,
        also where a shard has moved.
        """
        codec, stream = self._codecs.get(key, {}).get(rank, Codec.NONE), self._streams.get(key, {}).get(rank)
        spec = CodecSpec(codec=codec)
        if codec is Codec.NONE or not fits(spec, numel=values.size, dtype=values.dtype.name):
            self._close(key, rank)
            return Body(values)
        if stream is not None and version > stream.version:
            payload = np.empty(spec.wire_bytes(values.size), np.uint8)
            with np.errstate(all="ignore"):
                num_bytes, num_not_finite = kernels.encode(codec, values - stream.values, payload)
            if not num_not_finite:
                kernels.decode_accumulate(stream.values, [payload[:num_bytes]], [codec], [1.0])
                base, stream.version = stream.version, version
                return Body(payload[:num_bytes], codec, base)
        self._close(key, rank)
        return Body(values, codec) if is_new and self._open(key, rank, values, version) else Body(values)

    def _open(self, key: int, rank: int, values: Array, version: int) -> bool:
        if self._spare_bytes is None:
            self._spare_bytes = self._memory() / 2 or float("inf")
        if values.nbytes > self._spare_bytes:
            if not self._has_warned:
                logger.warning("some replies stay uncompressed: each group needs a copy of the shards; add a server")
            self._has_warned = True
            return False
        self._spare_bytes -= values.nbytes
        self._streams.setdefault(key, {})[rank] = _Stream(values.copy(), version)
        return True

    def _close(self, key: int, rank: int) -> None:
        stream = self._streams.get(key, {}).pop(rank, None)
        if stream is not None and self._spare_bytes is not None:
            self._spare_bytes += stream.values.nbytes
