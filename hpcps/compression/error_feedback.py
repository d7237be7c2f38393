"""Error feedback: the compression error of one step is added to the next step's gradient.

    v = gradient + residual        the codec encodes v
    residual = v - decoded(v)      so decoded + residual equals v, to one ulp of the larger term

Non-finite elements never enter the residual.

Source: F. Seide et al., Interspeech 2014; S. P. Karimireddy et al., ICML 2019, algorithm 2.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcps.compression import dispatch
from hpcps.compression.device import Device
from hpcps.core.codecs import Codec, CodecSpec
from hpcps.kernels import Bytes, RealArray

__all__ = ["ErrorFeedback"]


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
