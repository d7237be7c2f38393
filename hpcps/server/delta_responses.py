"""Compressed pull responses: a group receives the delta between a shard's values and its own copy.

The server mirrors each group's copy by applying the same payloads. The compression error of one response is thus part
of the next delta (error feedback), and the master weights are never rounded. A stream starts with full values, and
again after each reset. ``worker/pull_responses.py`` is the receiver.
"""

from __future__ import annotations

import functools
import logging
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from hpcps.comm.channel import Array
from hpcps.compression import dispatch
from hpcps.compression.encoder import Encoder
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
    """The codec of one group's responses for a shard, and the server's mirror of its copy, if it keeps one."""

    codec: Codec = Codec.NONE
    values: Array | None = None
    version: int = FULL


class ResponseStreams:
    """The response streams of one server. A group is identified by the rank that pushes the shard for it.

    Args:
        memory: returns the server's free bytes, 0 if unknown. It is called once; the mirrors use at most half of that,
            and further groups receive full values.
        is_on: False sends full values to all.
    """

    def __init__(self, memory: Callable[[], int], *, is_on: bool = True) -> None:
        self._is_on = is_on
        self._memory = functools.cache(memory)
        self._mirrored_bytes = 0
        self._streams: dict[int, dict[int, _Stream]] = defaultdict(lambda: defaultdict(_Stream))
        """By shard key, then rank."""
        self._generation = 0
        self._has_warned = False

    def note_push(self, header: PushHeader) -> None:
        """Record a push: the codec of a rank's responses depends on the codec of its gradients."""
        if header.generation > self._generation:
            self._generation = header.generation
            self._streams.clear()
            self._mirrored_bytes = 0
        if self._is_on and header.weight > 0:
            self._streams[header.key][header.sender].codec = codec_of_responses(header.codec)

    def reset(self, key: int) -> None:
        """Send full values in the next response of this shard to every group."""
        for stream in self._streams[key].values():
            self._close(stream)

    def encode(self, key: int, rank: int, values: Array, *, version: int, is_new: bool) -> Body:
        """Encode a response; full values are returned without a copy.

        Only a version that no earlier response carried (``is_new``) opens a stream. A base version therefore identifies
        one set of values, even after the shard has migrated.
        """
        stream = self._streams[key][rank]
        encoder = Encoder(CodecSpec(codec=stream.codec), values.size, values.dtype.name)  # a new buffer for each
        if not encoder.is_plain and stream.values is not None and version > stream.version:
            with np.errstate(all="ignore"):
                codec, payload, num_not_finite = encoder.encode(values - stream.values)
            if not num_not_finite:
                dispatch.decode_accumulate(stream.values, [payload], [codec], [1.0])
                base = stream.version
                stream.version = version
                return Body(payload, codec, base)
        self._close(stream)
        if encoder.is_plain or not is_new:
            return Body(values)
        if 0 < self._memory() < 2 * (self._mirrored_bytes + values.nbytes):
            if not self._has_warned:
                logger.warning("some responses are not compressed: no memory for a shard copy per group; add a server")
            self._has_warned = True
            return Body(values)
        self._mirrored_bytes += values.nbytes
        stream.values = values.copy()
        stream.version = version
        return Body(values, stream.codec)

    def _close(self, stream: _Stream) -> None:
        self._mirrored_bytes -= 0 if stream.values is None else stream.values.nbytes
        stream.values = None
