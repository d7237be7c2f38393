"""The gradient encoder of one shard: codec, error feedback and payload buffer. The caller chooses the codec.

With error feedback, the compression error of one step is added to the next step's gradient:

    v = gradient + residual        the codec encodes v
    residual = v - decoded(v)      so decoded + residual equals v, to one ulp of the larger term

Non-finite elements never enter the residual.

Source: F. Seide et al., Interspeech 2014; S. P. Karimireddy et al., ICML 2019, algorithm 2.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from hpcps.compression import dispatch
from hpcps.compression.device import Device, Task
from hpcps.core.codecs import NONE, Codec, CodecSpec
from hpcps.core.layout import WIRE_DTYPES
from hpcps.kernels import Bytes, RealArray

__all__ = ["Encoded", "ShardEncoder", "empty_payload", "fits", "plain"]

_EMPTY_TOPK: Bytes = np.zeros(16, np.uint8)
"""The header of a top-k payload with a count of 0."""


class Encoded(NamedTuple):
    """A payload. ``num_not_finite`` counts Inf and NaN elements; it is 0 if no codec read the input."""

    codec: Codec
    payload: Bytes
    num_not_finite: int


def plain(values: RealArray) -> Encoded:
    """Wrap values as an uncompressed payload without copying them."""
    return Encoded(Codec.NONE, values.view(np.uint8), 0)


def empty_payload(values: RealArray) -> Encoded:
    """Return a minimal payload for a gradient of weight 0: an empty top-k, or the values if float64 or smaller."""
    if values.dtype != np.float32 or values.nbytes <= _EMPTY_TOPK.size:
        return plain(values)
    return Encoded(Codec.TOPK, _EMPTY_TOPK, 0)


def fits(spec: CodecSpec, *, numel: int, dtype: str) -> bool:
    """Return whether a codec supports the dtype and its payload never exceeds the uncompressed size."""
    itemsize = WIRE_DTYPES[dtype]
    if dtype != "float32" and spec.codec not in (Codec.NONE, Codec.FP32):
        return False
    return spec.wire_bytes(numel, itemsize) <= numel * itemsize


class ShardEncoder:
    """Encodes the gradients of one shard. The residual is kept across codec switches, so a switch loses nothing.

    Args:
        numel: elements of the shard, at least 1.
        dtype: dtype of the shard.
        feedback: enable error feedback.
    """

    def __init__(self, numel: int, dtype: str, *, feedback: bool) -> None:
        self.spec = NONE
        self._numel = numel
        self._dtype = dtype
        self._wants_feedback = feedback
        self._buffer: Bytes = np.empty(0, np.uint8)
        self._residual: Any = None
        self._device: Device | None = None
        """Holds the residual, until the host needs it."""

    def use(self, spec: CodecSpec) -> None:
        """Switch to another codec, or to ``none`` if that one does not fit the shard; see `fits`."""
        is_plain = spec.codec is Codec.FP32 and self._dtype == "float32"
        self.spec = spec if fits(spec, numel=self._numel, dtype=self._dtype) and not is_plain else NONE

    def encode(self, gradient: RealArray) -> Encoded:
        """Encode a gradient of the shard's size and dtype without modifying it; ``none`` sends the whole residual.

        The payload is a view of the gradient if nothing needs encoding, else of a buffer that the next call overwrites.
        """
        codec = self.spec.codec
        residual = self.take_residual()
        if codec is Codec.NONE and residual is None:
            return plain(gradient)
        need = self.spec.wire_bytes(self._numel, gradient.itemsize)
        if self._buffer.size < need:
            self._buffer = np.empty(need, np.uint8)
        if residual is None and self._wants_feedback:
            residual = np.zeros(self._numel, self._dtype)
        keep = self.spec.keep(self._numel)
        num_bytes, num_not_finite = dispatch.encode(codec, gradient, self._buffer, residual=residual, keep=keep)
        self._residual = None if codec is Codec.NONE else residual
        return Encoded(codec, self._buffer[:num_bytes], num_not_finite)

    def begin(self, gradient: Any, device: Device) -> Task:
        """Return the task that does `encode` for a gradient on a device; the residual moves to that device."""
        if self._device is None and (self._wants_feedback or self._residual is not None):
            on_host = np.zeros(self._numel, self._dtype) if self._residual is None else self._residual
            self._residual = device.put(on_host)
            self._device = device
        return Task(self.spec, gradient, self._residual)

    def take_residual(self) -> RealArray | None:
        """Remove and return the residual."""
        residual: RealArray | None = self._residual if self._device is None else self._device.fetch(self._residual)
        self._residual = self._device = None
        return residual

    def put_residual(self, residual: RealArray) -> None:
        """Replace the residual, taking ownership of the array."""
        self._residual = residual if residual.any() else None
        self._device = None
