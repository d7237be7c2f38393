"""What the second hop asks of a GPU. `hpcps.torch` implements it; payloads and sums have the bits of the host's."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from hpcps.compression.spec import CodecSpec
from hpcps.transport.base import Array, Bytes

__all__ = ["PendingReply", "ReplyEncoder", "ReplyShape", "ReplyTarget"]


class ReplyShape(NamedTuple):
    """A chunk of float32 to sum: its elements, the wire number of each part's codec, and the codec of the reply."""

    numel: int
    codecs: Sequence[int]
    reply: CodecSpec


class PendingReply(NamedTuple):
    """Once ``is_done`` says so, ``payload`` gives the reply; it stays valid until the chunk's next one begins."""

    is_done: Callable[[], bool]
    payload: Callable[[], Bytes]


class ReplyEncoder(Protocol):
    """Sums and encodes an aggregator's chunks. Progress thread only.

    `put` and `start` raise MemoryError, with the residual unchanged, while a backward has filled the device.
    """

    def accepts(self, shapes: Sequence[ReplyShape]) -> bool:
        """Whether it takes these chunks of a new plan: it has room for their residuals, and is quicker."""

    def put(self, residual: Array) -> Any:
        """A copy on the device."""

    def fetch(self, residual: Any) -> Array:
        """The reverse; no reply is pending."""

    def start(self, number: int, shape: ReplyShape, parts: Sequence[Bytes], residual: Any) -> PendingReply:
        """Queue the work for a chunk, with a residual that `put` gave or None. The parts may be reused at once."""


class ReplyTarget(Protocol):
    """A worker's device that takes each sum as it arrives. Progress thread only."""

    def decode(self, number: int, payload: Bytes) -> bool:
        """Queue the decoding of a reply, which may be reused at once; False: the host must decode it."""

    def upload(self, number: int) -> None:
        """Queue the copy of a chunk's sum from this worker's gradient on the host."""
