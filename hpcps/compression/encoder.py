"""The one encoder of pushes, of changes, and of both hops of a sum: a codec, its residual, and where it runs.

With error feedback, the compression error of one step is added to the next step's values:

    v = values + residual          the codec encodes v
    residual = v - decoded(v)      so decoded + residual equals v, to one ulp of the larger term

Non-finite elements never enter the residual. The residual is wherever the last payload was encoded, on the host or on a
device. Both give the same bits, so any payload may be encoded in either place.

Source: F. Seide et al., Interspeech 2014; S. P. Karimireddy et al., ICML 2019, algorithm 2.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol

import numpy as np

from hpcps.compression import dispatch
from hpcps.core.codecs import NONE, Codec, CodecSpec
from hpcps.core.layout import WIRE_DTYPES
from hpcps.kernels import Bytes, RealArray

__all__ = ["DEVICE_CODECS", "Device", "Encoded", "Encoder", "empty_payload", "fitting", "plain"]

DEVICE_CODECS = frozenset({Codec.FP16, Codec.BF16, Codec.INT8, Codec.ONEBIT, Codec.TOPK})
"""The codecs that are worth running on a GPU: they have kernels there and shrink a float32 gradient."""

_EMPTY_TOPK: Bytes = np.zeros(16, np.uint8)
"""The header of a top-k payload with a count of 0."""


class Encoded(NamedTuple):
    """A payload. ``num_not_finite`` counts Inf and NaN elements; it is 0 if no codec read the input."""

    codec: Codec
    payload: Bytes
    num_not_finite: int


class Device(Protocol):
    """The codecs on a GPU, which `hpcps.engine` implements. Work is queued on the calling thread's current stream."""

    @property
    def enter(self) -> Callable[[Bytes], Any]:
        """A picklable function that makes the device current in the calling thread and copies bytes to it."""

    def empty(self, shape: int, dtype: Any) -> Any:
        """Allocate an array."""

    def put(self, residual: RealArray) -> Any:
        """Copy a residual to the device."""

    def fetch(self, residual: Any) -> RealArray:
        """Copy a residual to the host. Its last encoding must have finished."""

    def clear(self, residual: Any) -> None:
        """Zero a residual. Its last encoding must have finished."""

    def encode(self, spec: CodecSpec, values: Any, residual: Any, *, stays: bool) -> Callable[[], Encoded]:
        """Queue an encoding, and unless the payload ``stays``, its copy to the host. Read the result after that."""

    def decode_accumulate(
        self, acc: Any, payloads: list[Any], codecs: Sequence[int], weights: Sequence[float], *, assign: bool = False
    ) -> None:
        """Queue `dispatch.decode_accumulate` of payloads on the host, which may be reused at once."""

    def wait(self) -> None:
        """Wait for the queued work."""

    def record(self) -> Callable[[], bool]:
        """Return a function that tells whether the work that is queued now has finished."""

    def aside(self) -> AbstractContextManager[None]:
        """Switch to a stream that overtakes backward. If that has filled the device, work raises MemoryError."""

    def should_sum(self, *, residual_bytes: int, chunk_bytes: int) -> bool:
        """Whether to sum an aggregator's chunks, given their total size and what the largest sum reads and writes."""


def plain(values: RealArray) -> Encoded:
    """Wrap values as an uncompressed payload without copying them."""
    return Encoded(Codec.NONE, values.view(np.uint8), 0)


def empty_payload(values: RealArray) -> Encoded:
    """Return a minimal payload for a gradient of weight 0: an empty top-k, or the values if float64 or smaller."""
    if values.dtype != np.float32 or values.nbytes <= _EMPTY_TOPK.size:
        return plain(values)
    return Encoded(Codec.TOPK, _EMPTY_TOPK, 0)


def fitting(spec: CodecSpec, numel: int, dtype: str) -> CodecSpec:
    """Return a codec, or ``none`` if it does not narrow the dtype or its payload may exceed the uncompressed size."""
    narrows = not spec.lossless if dtype == "float32" else spec.codec is Codec.FP32
    return spec if narrows and spec.wire_bytes(numel) <= numel * WIRE_DTYPES[dtype] else NONE


class Encoder:
    """Encodes one range of values, step after step. One thread uses it at a time.

    Args:
        spec: the codec.
        numel: elements of the range, at least 1.
        dtype: their dtype.
        feedback: keep a residual.
        shared: keep the residual in this memory instead, which holds zeros while a device has it.

    Attributes:
        spec: the `fitting` codec.
        num_bytes: the size of its largest payload.
    """

    def __init__(
        self, spec: CodecSpec, numel: int, dtype: str, *, feedback: bool = False, shared: RealArray | None = None
    ) -> None:
        self.numel = numel
        self.dtype = dtype
        self._wants_feedback = feedback
        self._shared = shared
        self._residual: Any = shared
        self._device: Device | None = None
        """Holds the residual, until the host needs it."""
        self._begun: Callable[[], Encoded] | None = None
        self._buffer: Bytes = np.empty(0, np.uint8)
        self.use(spec)
        if shared is not None and self.spec == NONE and not shared.any():
            self._residual = None

    def use(self, spec: CodecSpec) -> None:
        """Switch to another codec. The residual is kept, so nothing is lost; ``none`` sends all of it."""
        self.spec = fitting(spec, self.numel, self.dtype)
        self.num_bytes = self.spec.wire_bytes(self.numel, WIRE_DTYPES[self.dtype])
        self._keep = self.spec.keep(self.numel)

    @property
    def is_plain(self) -> bool:
        """Whether the next payload is the values themselves."""
        return self._residual is None and self.spec.codec is Codec.NONE

    def begin(self, values: Any, device: Device, *, stays: bool = False) -> None:
        """Queue the next `encode` on the device that has the values. Call that once the device has finished."""
        if self._device is None and (residual := self._next_residual()) is not None:
            self._residual = device.put(residual)
            self._device = device
            if self._shared is not None:
                self._shared.fill(0)
        self._begun = device.encode(self.spec, values, self._residual, stays=stays)

    def encode(self, values: RealArray, out: Bytes | None = None) -> Encoded:
        """Return the payload that `begin` has queued, or else encode these values without modifying them.

        The payload is a view of the values if `is_plain`, else of ``out`` or of a buffer that the next call overwrites.
        """
        if self._begun is not None:
            read, self._begun = self._begun, None
            return read()
        if self.is_plain:
            return plain(values)
        if out is None:
            if self._buffer.size < self.num_bytes:
                self._buffer = np.empty(self.num_bytes, np.uint8)
            out = self._buffer
        codec = self.spec.codec
        residual = self._next_residual()
        num_bytes, num_not_finite = dispatch.encode(codec, values, out, residual=residual, keep=self._keep)
        self._residual = None if codec is Codec.NONE else residual
        return Encoded(codec, out[:num_bytes], num_not_finite)

    def device_residual(self) -> RealArray | None:
        """Return a copy of the residual if a device holds it."""
        return None if self._device is None else self._device.fetch(self._residual)

    def residual(self) -> RealArray | None:
        """Move the residual to the host, and return it without a copy."""
        if (fetched := self.device_residual()) is not None:
            if self._shared is not None:
                self._shared[:] = fetched
            self._residual = fetched if self._shared is None else self._shared
            self._device = None
        residual: RealArray | None = self._residual
        return residual

    def set_residual(self, residual: RealArray | None) -> None:
        """Replace the residual, taking ownership of the array."""
        self._residual = residual if residual is not None and residual.any() else None
        self._device = None

    def clear(self) -> None:
        """Zero the residual where it is."""
        if self._device is not None:
            self._device.clear(self._residual)
        elif (residual := self._residual if self._shared is None else self._shared) is not None:
            residual.fill(0)

    def _next_residual(self) -> RealArray | None:
        residual = self.residual()
        return np.zeros(self.numel, self.dtype) if residual is None and self._wants_feedback else residual
