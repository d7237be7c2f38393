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
from hpcps.compression.device import DEVICE_CODECS, Device, Task
from hpcps.core.codecs import NONE, Codec, CodecSpec
from hpcps.core.layout import WIRE_DTYPES
from hpcps.errors import ConfigError
from hpcps.kernels import Bytes, RealArray

__all__ = ["Encoded", "ErrorFeedback", "ShardEncoder", "empty_payload", "fits", "plain"]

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
    """Encodes the gradients of one shard.

    Args:
        numel: elements of the shard, at least 1.
        dtype: dtype of the shard.
        feedback: enable error feedback.
    """

    def __init__(self, numel: int, dtype: str, *, feedback: bool) -> None:
        self._numel = numel
        self._dtype = dtype
        self._wants_feedback = feedback
        self._buffer: Bytes = np.empty(0, np.uint8)
        self.spec = NONE
        self.feedback = ErrorFeedback(numel, dtype)

    def use(self, spec: CodecSpec) -> None:
        """Switch to another codec; the residual is kept.

        Raises:
            ConfigError: the codec does not fit the shard; see `fits`.
        """
        if not fits(spec, numel=self._numel, dtype=self._dtype):
            raise ConfigError(
                f"cannot encode {self._numel} elements of {self._dtype} as {spec}: it would take up to"
                f" {spec.wire_bytes(self._numel)} B of {self._numel * WIRE_DTYPES[self._dtype]} B, or needs float32;"
                " use none"
            )
        plain = spec.codec is Codec.FP32 and self._dtype == "float32"
        self.spec = NONE if plain else spec

    def encode(self, gradient: RealArray) -> Encoded:
        """Encode a gradient of the shard's size and dtype without modifying it.

        The payload is a view of the gradient if nothing needs encoding, else of a buffer that the next call overwrites.
        """
        codec = self.spec.codec
        if codec is Codec.NONE and not self.feedback.has_residual:
            return plain(gradient)
        need = self.spec.wire_bytes(self._numel, gradient.itemsize)
        if self._buffer.size < need:
            self._buffer = np.empty(need, np.uint8)
        if self._wants_feedback or self.feedback.has_residual:
            num_bytes, num_not_finite = self.feedback.encode(self.spec, gradient, self._buffer)
        else:
            keep = self.spec.keep(self._numel)
            num_bytes, num_not_finite = dispatch.encode(codec, gradient, self._buffer, keep=keep)
        return Encoded(codec, self._buffer[:num_bytes], num_not_finite)

    @property
    def fits_device(self) -> bool:
        """Whether the current codec has GPU kernels."""
        return self.spec.codec in DEVICE_CODECS

    def begin(self, gradient: Any, device: Device) -> Task:
        """Return the task that does `encode` for a gradient on a device; the residual moves to that device."""
        has_feedback = self._wants_feedback or self.feedback.has_residual
        return Task(self.spec, gradient, self.feedback.on_device(device) if has_feedback else None)


class ErrorFeedback:
    """The residual of one shard of ``numel`` elements. It is kept across codec switches, so a switch loses nothing."""

    def __init__(self, numel: int, dtype: str) -> None:
        self._numel = numel
        self._dtype = np.dtype(dtype)
        self._residual: RealArray | None = None
        self._on_device: Any = None
        """The device and the residual, while the residual is on a device."""

    @property
    def has_residual(self) -> bool:
        """Whether a residual is allocated."""
        return self._residual is not None or self._on_device is not None

    def on_device(self, device: Device) -> Any:
        """Return the residual on a device; it stays there until the host needs it."""
        if self._on_device is None:
            residual = np.zeros(self._numel, self._dtype) if self._residual is None else self._residual
            self._on_device = (device, device.put(residual))
            self._residual = None
        return self._on_device[1]

    def _fetch(self) -> None:
        if self._on_device is not None:
            device, residual = self._on_device
            self._residual = device.fetch(residual)
            self._on_device = None

    def encode(self, spec: CodecSpec, gradient: RealArray, out: Bytes) -> tuple[int, int]:
        """Encode gradient plus residual and update the residual.

        Args:
            spec: the codec; a lossless one sends the whole residual.
            gradient: has the shard's size and dtype.
            out: the payload buffer, at least ``spec.wire_bytes`` long.

        Returns: the payload size in bytes, and the number of non-finite elements.
        """
        self._fetch()
        if self._residual is None:
            self._residual = np.zeros(self._numel, self._dtype)
        keep = spec.keep(self._numel)
        sizes = dispatch.encode(spec.codec, gradient, out, residual=self._residual, keep=keep)
        if spec.codec is Codec.NONE:
            self._residual = None
        return sizes

    def take(self) -> RealArray | None:
        """Remove and return the residual."""
        self._fetch()
        residual = self._residual
        self._residual = None
        return residual

    def put(self, residual: RealArray) -> None:
        """Replace the residual, taking ownership of the array."""
        self._residual = residual if residual.any() else None
        self._on_device = None
