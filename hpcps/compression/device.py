"""The interface for encoding on a device. `hpcps.kernels.gpu` has the kernels; torch owns memory and streams.

Payloads are bit-identical to those of the host codecs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Protocol

from hpcps.core.codecs import Codec, CodecSpec
from hpcps.kernels import Bytes, RealArray

__all__ = ["DEVICE_CODECS", "Device", "Task"]

DEVICE_CODECS = frozenset({Codec.FP16, Codec.BF16, Codec.INT8, Codec.ONEBIT, Codec.TOPK})
"""The codecs that are worth running on a GPU: they have kernels there and shrink a float32 gradient."""


class Task(NamedTuple):
    """A gradient to encode on a device.

    Args:
        spec: the codec.
        gradient: device array.
        residual: device array, or None for no error feedback.
        keep_on_device: keep the payload in its own device buffer instead of copying it to the host.
    """

    spec: CodecSpec
    gradient: Any
    residual: Any
    keep_on_device: bool = False


class Device(Protocol):
    """Encodes gradients on their device."""

    @property
    def enter(self) -> Callable[[Bytes], Any]:
        """A picklable function that makes the device current in the calling thread and copies bytes to it."""

    def put(self, residual: RealArray) -> Any:
        """Copy a residual to the device."""

    def fetch(self, residual: Any) -> RealArray:
        """Copy a residual to the host after all queued work on it."""

    def encode(self, tasks: Mapping[int, Task]) -> dict[int, tuple[Any, int]]:
        """Return each shard's payload and non-finite count. A host payload is valid until the shard's next call."""
