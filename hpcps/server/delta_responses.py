"""Compressed pull responses: a group receives the delta between a shard's values and its own copy.

The server mirrors each group's copy by applying the same payloads. The compression error of one response is thus part
of the next delta (error feedback), and the master weights are never rounded. A stream starts with full values, and
again after each reset. ``worker/pull_responses.py`` is the receiver.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from hpcps.comm.channel import Array
from hpcps.compression import dispatch
from hpcps.compression.encoder import fits
from hpcps.compression.rules import codec_of_responses
from hpcps.core.codecs import Codec, CodecSpec
from hpcps.protocol.messages import FULL, PushHeader

__all__ = ["Body", "ResponseStreams"]

logger = logging.getLogger(__name__)


class Body(NamedTuple):
    """The data of a pull response and the matching fields of its `ResponseHeader`."""

    data: Array
    codec: Codec = Codec.NONE
    base_version: int = FULL


@dataclass(slots=True)
class _Stream:
    """The server's mirror of one group's copy of a shard."""

    values: Array
    version: int


class ResponseStreams:
    """The response streams of one server. A group is identified by the rank that pushes the shard for it.

    Args:
        memory: returns the server's free bytes, 0 if unknown. It is called once; the mirrors use at most half of that,
            and further groups receive full values.
        is_on: False sends full values to all.
    """

    def __init__(self, memory: Callable[[], int], *, is_on: bool = True) -> None:
        self._is_on = is_on
        self._memory = memory
        self._spare_bytes: float | None = None
        self._codecs: dict[int, dict[int, Codec]] = {}
        self._streams: dict[int, dict[int, _Stream]] = {}
        """Both are indexed by shard key, then rank."""
        self._generation = 0
        self._has_warned = False

    def note_push(self, header: PushHeader) -> None:
        """Record a push: the codec of a rank's responses depends on the codec of its gradients."""
        if header.generation > self._generation:
            self._generation = header.generation
            self._codecs = {}
            for key in list(self._streams):
                self.reset(key)
        if self._is_on and header.weight > 0:
            self._codecs.setdefault(header.key, {})[header.sender] = codec_of_responses(header.codec)

    def reset(self, key: int) -> None:
        """Send full values in the next response of this shard to every group."""
        for rank in list(self._streams.get(key, ())):
            self._close(key, rank)

    def encode(self, key: int, rank: int, values: Array, *, version: int, is_new: bool) -> Body:
        """Encode a response; full values are returned without a copy.

        Only a version that no earlier response carried (``is_new``) opens a stream. A base version therefore identifies
        one set of values, even after the shard has migrated.
        """
        codec = self._codecs.get(key, {}).get(rank, Codec.NONE)
        stream = self._streams.get(key, {}).get(rank)
        if codec is Codec.NONE or not fits(spec := CodecSpec(codec=codec), numel=values.size, dtype=values.dtype.name):
            self._close(key, rank)
            return Body(values)
        if stream is not None and version > stream.version:
            payload = np.empty(spec.wire_bytes(values.size), np.uint8)
            with np.errstate(all="ignore"):
                num_bytes, num_not_finite = dispatch.encode(codec, values - stream.values, payload)
            if not num_not_finite:
                dispatch.decode_accumulate(stream.values, [payload[:num_bytes]], [codec], [1.0])
                base = stream.version
                stream.version = version
                return Body(payload[:num_bytes], codec, base)
        self._close(key, rank)
        return Body(values, codec) if is_new and self._open(key, rank, values, version) else Body(values)

    def _open(self, key: int, rank: int, values: Array, version: int) -> bool:
        if self._spare_bytes is None:
            self._spare_bytes = self._memory() / 2 or float("inf")
        if values.nbytes > self._spare_bytes:
            if not self._has_warned:
                logger.warning("some responses are not compressed: no memory for a shard copy per group; add a server")
            self._has_warned = True
            return False
        self._spare_bytes -= values.nbytes
        self._streams.setdefault(key, {})[rank] = _Stream(values.copy(), version)
        return True

    def _close(self, key: int, rank: int) -> None:
        stream = self._streams.get(key, {}).pop(rank, None)
        if stream is not None and self._spare_bytes is not None:
            self._spare_bytes += stream.values.nbytes
