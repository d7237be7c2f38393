"""The GPU interface of the second hop. `hpcps.torch` implements it, bit-identical to the host's payloads and sums."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from hpcps.core.codecs import CodecSpec
from hpcps.transport.base import Array, Bytes

__all__ = ["PendingResponse", "ResponseEncoder", "ResponseShape", "ResponseTarget"]


class ResponseShape(NamedTuple):
    """A float32 chunk to sum: its element count, the wire id of each part's codec, and the codec of the response."""

    numel: int
    codecs: Sequence[int]
    response: CodecSpec


class PendingResponse(NamedTuple):
    """Once ``is_done`` returns True, ``payload`` returns the response, valid until the chunk's next one starts."""

    is_done: Callable[[], bool]
    payload: Callable[[], Bytes]


class ResponseEncoder(Protocol):
    """Sums and encodes an aggregator's chunks on a device. Progress thread only.

    `put` and `start` raise MemoryError, leaving the residual unchanged, while a backward pass has filled the device.
    """

    def accepts(self, shapes: Sequence[ResponseShape]) -> bool:
        """Return whether the device has memory for the residuals of a new plan's chunks, and is faster than the CPU."""

    def put(self, residual: Array) -> Any:
        """Copy a residual to the device."""

    def fetch(self, residual: Any) -> Array:
        """Copy a residual back to the host. No response may be pending."""

    def start(self, number: int, shape: ResponseShape, parts: Sequence[Bytes], residual: Any) -> PendingResponse:
        """Queue the work for a chunk, with a residual from `put` or None. The parts may be reused immediately."""


class ResponseTarget(Protocol):
    """A worker's device, which receives each sum as it arrives. Progress thread only."""

    def decode(self, number: int, payload: Bytes) -> bool:
        """Queue the decoding of a response, which may be reused at once. Return False if the host must decode it."""

    def upload(self, number: int) -> None:
        """Queue the copy of a chunk's sum from this worker's host gradient."""
