"""Error feedback: what a codec leaves out of one step is added to the next.

    v = gradient + residual        the codec encodes v
    residual = v - decoded(v)      so that decoded + residual is what went in, to an ulp of the larger

An element that is not finite never enters the residual.

Source: F. Seide et al., Interspeech 2014; S. P. Karimireddy et al., ICML 2019, algorithm 2.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcps import kernels
from hpcps.compression.device import Device
from hpcps.compression.spec import Codec, CodecSpec
from hpcps.kernels import RealArray

__all__ = ["ErrorFeedback"]


class ErrorFeedback:
    """The residual of one shard. It stays when the codec changes, so a switch loses nothing.

    Args:
        numel: elements of the shard.
        dtype: its dtype.
    """

    def __init__(self, numel: int, dtype: str) -> None:
        self._numel = numel
        self._dtype = np.dtype(dtype)
        self._residual: RealArray | None = None
        self._near: Any = None
        """The residual while it is on a device, and that device."""

    @property
    def owes(self) -> bool:
        """True if there may be something that was not sent yet."""
        return self._residual is not None or self._near is not None

    def on_device(self, device: Device) -> Any:
        """The residual on a device, for kernels to work on; it stays there until the host needs it."""
        if self._near is None:
            residual = np.zeros(self._numel, self._dtype) if self._residual is None else self._residual
            self._near, self._residual = (device, device.put(residual)), None
        return self._near[1]

    def _fetch(self) -> None:
        if self._near is not None:
            device, residual = self._near
            self._residual, self._near = device.fetch(residual), None

    def encode(self, spec: CodecSpec, gradient: RealArray, out: kernels.Bytes) -> tuple[int, int]:
        """Encode the gradient and what is owed; the rest is owed from now on.

        Args:
            spec: the codec; one without loss pays all that is owed.
            gradient: of the shard's size and dtype.
            out: at least the codec's ``wire_bytes``.

        Returns: bytes of the payload, and how many elements were not finite.
        """
        self._fetch()
        if self._residual is None:
            self._residual = np.zeros(self._numel, self._dtype)
        keep = spec.keep(self._numel)
        sizes = kernels.encode(spec.codec, gradient, out, residual=self._residual, keep=keep)
        if spec.codec is Codec.NONE:
            self._residual = None
        return sizes

    def take(self) -> RealArray | None:
        """Hand over what is owed and owe nothing."""
        self._fetch()
        residual, self._residual = self._residual, None
        return residual

    def owe(self, residual: RealArray) -> None:
        """Owe this instead of what was owed; the array is this object's from now on."""
        self._residual, self._near = residual if residual.any() else None, None
