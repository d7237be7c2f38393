"""What encoding on a device needs of it: the kernels are in ``hpcps.kernels.gpu``, memory and streams are torch's.

Payloads have the bits of the host's codecs, so nothing but time tells where one was made.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Protocol

from hpcps.compression.spec import Codec, CodecSpec
from hpcps.kernels import Bytes, RealArray

__all__ = ["DEVICE_CODECS", "Device", "Task"]

DEVICE_CODECS = frozenset({Codec.FP16, Codec.BF16, Codec.INT8, Codec.ONEBIT, Codec.TOPK})
"""Those whose payload is shorter than a gradient of float32."""


class Task(NamedTuple):
    """A gradient to encode: it and its residual are arrays on the device; no residual: what is lost is lost.

    A payload that stays is left there too, in memory of its own.
    """

    spec: CodecSpec
    gradient: Any
    residual: Any
    stays: bool = False


class Device(Protocol):
    """Encodes gradients where they are."""

    @property
    def enter(self) -> Callable[[Bytes], Any]:
        """Copies bytes there; the device is the thread's current one from then on. Other processes can have it too."""

    def put(self, residual: RealArray) -> Any:
        """A copy on the device."""

    def fetch(self, residual: Any) -> RealArray:
        """The reverse, once all work on it is done."""

    def encode(self, tasks: Mapping[int, Task]) -> dict[int, tuple[Any, int]]:
        """The payload of each shard, valid until its next one if on the host, and how many elements were not finite."""
