"""The codecs on a GPU, for pushes, both hops of a sum and a server's windows. Only payloads cross to the host.

    values + residual ──kernels──▶ payload ──▶ pinned memory, or with GPU-aware MPI straight to the network
    payloads ──▶ pinned memory ──▶ device ──kernels──▶ sum

Torch owns all memory and chooses the stream; CuPy or the extension launches the kernels. Nothing waits for the device,
except the check of a top-k payload. Torch recycles pinned memory once its copy has finished and no array refers to it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch

from hpcps.compression import dispatch
from hpcps.compression.encoder import DEVICE_CODECS, Encoded, Encoder
from hpcps.core.codecs import Codec, CodecSpec
from hpcps.core.units import MiB
from hpcps.engine.device.arrays import AS_TORCH, TensorArray
from hpcps.engine.device.devices import accelerator, available_memory, record_event
from hpcps.errors import ConfigError
from hpcps.kernels.gpu.codecs import DeviceCodecs
from hpcps.kernels.gpu.module import find_module
from hpcps.worker.client import Array

__all__ = ["DeviceEncoder", "choose_encoder", "enter", "is_encoded"]

logger = logging.getLogger(__name__)

_HEAD_BYTES = 16
"""Size of the header before each payload: the payload size and the non-finite count."""
_CHECK_ELEMS = 1 << 14
_CHECK_KEEP_FRAC = 0.01
"""The top-k fraction in the check of the kernels."""
_MIN_SUM_BYTES = 4 * MiB
"""The host decodes and encodes this much while the launches and copies of one sum are queued. An estimate, from 10 GB/s
and 0.4 ms."""
_MAX_FREE_FRAC = 0.5
"""Fraction of the memory that is free at peak usage that an aggregator's residuals may occupy."""


def enter(device: torch.device, data: Array) -> TensorArray:
    """Make a device current in this thread and copy bytes to it."""
    accelerator(device).set_device(device)
    return TensorArray(torch.from_numpy(data).to(device), np.uint8)


class DeviceEncoder:
    """Implements `Device`, which documents the methods, and allocates arrays as numpy does.

    Args:
        device: the device.
        is_forced: sum an aggregator's chunks whatever their size.

    Raises:
        NotBuiltError: no kernels are available. The driver and the compiler may raise other errors.
    """

    def __init__(self, device: torch.device, *, is_forced: bool = False) -> None:
        self.device = device
        self.enter = partial(enter, device)
        self.record = partial(record_event, device)
        self._is_forced = is_forced
        self._module: Any = accelerator(device)
        kernels = find_module(device.index, lambda: int(self._module.current_stream(device).cuda_stream))
        self._codecs = DeviceCodecs(self, kernels)
        self._stream = self._module.Stream(device=device, priority=-1)

    def empty(self, shape: int, dtype: Any) -> TensorArray:
        name = np.dtype(dtype).name
        return TensorArray(torch.empty(shape, dtype=AS_TORCH[name], device=self.device), name)

    def zeros(self, shape: int, dtype: Any) -> TensorArray:
        array = self.empty(shape, dtype)
        array.fill(0)
        return array

    def asarray(self, a: Array) -> TensorArray:
        array = self.empty(a.size, a.dtype)
        staged = _pinned(a.size, array.tensor.dtype)
        staged.numpy().view(a.dtype)[:] = a
        array.tensor.copy_(staged, non_blocking=True)
        return array

    def put(self, residual: Array) -> TensorArray:
        return TensorArray(torch.from_numpy(residual).to(self.device))

    def fetch(self, residual: TensorArray) -> Array:
        with self.aside():
            return residual.get()

    def clear(self, residual: TensorArray) -> None:
        with self.aside():
            residual.fill(0)
            self.wait()

    def encode(self, spec: CodecSpec, values: Any, residual: Any, *, stays: bool) -> Callable[[], Encoded]:
        most_bytes = spec.wire_bytes(values.size)
        with self._module.device(self.device):
            whole = self.empty(_HEAD_BYTES + most_bytes, np.uint8)
            keep = spec.keep(values.size)
            state = self._codecs.begin(spec.codec, values, whole[_HEAD_BYTES:], residual=residual, keep=keep)
        whole.tensor[:_HEAD_BYTES].copy_(state[:2].tensor.view(torch.uint8))
        copied = whole.tensor[:_HEAD_BYTES] if stays else whole.tensor
        on_host = _pinned(copied.numel(), torch.uint8).copy_(copied, non_blocking=True).numpy()
        source: Any = whole if stays else on_host

        def read() -> Encoded:
            num_bytes, num_not_finite = on_host[:_HEAD_BYTES].view(np.uint64).tolist()
            num_bytes = num_bytes if spec.codec is Codec.TOPK else most_bytes
            return Encoded(spec.codec, source[_HEAD_BYTES : _HEAD_BYTES + num_bytes], num_not_finite)

        return read

    def decode_accumulate(
        self, acc: Any, payloads: list[Any], codecs: Sequence[int], weights: Sequence[float], *, assign: bool = False
    ) -> None:
        payloads, codecs = dispatch.to_builtin(payloads, codecs, acc.size)
        with self._module.device(self.device):
            self._codecs.decode_accumulate(acc, list(map(self.asarray, payloads)), codecs, weights, assign=assign)

    def wait(self) -> None:
        self._module.current_stream(self.device).synchronize()

    @contextmanager
    def aside(self) -> Iterator[None]:
        try:
            with self._module.device(self.device), self._module.stream(self._stream):
                yield
        except torch.OutOfMemoryError as error:
            raise MemoryError(str(error)) from error

    def should_sum(self, *, residual_bytes: int, chunk_bytes: int) -> bool:
        if self._is_forced or chunk_bytes < _MIN_SUM_BYTES:
            return self._is_forced
        with self._module.device(self.device):
            spare_bytes = available_memory(self.device, lambda: 0, at_peak=True)
        return spare_bytes is None or residual_bytes <= _MAX_FREE_FRAC * spare_bytes


def _pinned(numel: int, dtype: torch.dtype) -> torch.Tensor:
    try:
        return torch.empty(numel, dtype=dtype, device="cpu", pin_memory=True)
    except RuntimeError:  # out of pinned memory: copies become synchronous
        return torch.empty(numel, dtype=dtype, device="cpu")


def is_encoded(codec: str) -> bool:
    """Return whether a device may encode shards that have this rule."""
    return codec == "auto" or CodecSpec.parse(codec).codec in DEVICE_CODECS


def choose_encoder(device: torch.device, *, where: str) -> DeviceEncoder | None:
    """Return the codecs of a device, or None to use those of the host.

    Args:
        device: the rank's device.
        where: host, device, or auto for the device if its kernels work.

    Raises:
        ConfigError: ``where`` is device, but the device cannot encode.
    """
    if where == "host" or device.type == "cpu":
        return None
    try:
        encoder = DeviceEncoder(device, is_forced=where == "device")
        _check(encoder)
    except Exception as error:  # the driver, the compiler and CuPy raise arbitrary types
        if where == "device":
            raise ConfigError(f"cannot encode gradients on {device}: {error}; or set compression.where auto") from error
        logger.info("the host encodes gradients: %s", error)
        return None
    logger.info("%s encodes gradients", device)
    return encoder


def _check(device: DeviceEncoder) -> None:
    """Raise RuntimeError unless every codec gives the host's payloads and sums, without a residual and with one."""
    for codec in sorted(DEVICE_CODECS):
        values = np.random.default_rng(0).standard_normal(_CHECK_ELEMS, np.float32)
        on_device = device.put(values)
        spec = CodecSpec(codec=codec, keep_frac=_CHECK_KEEP_FRAC if codec is Codec.TOPK else 0.0)
        here, there = (Encoder(spec, values.size, "float32", feedback=True) for _ in range(2))
        for _ in range(2):
            there.begin(on_device, device)
            device.wait()
            payload = here.encode(values).payload
            if not np.array_equal(there.encode(values).payload, payload):
                raise RuntimeError(f"its {codec.name.lower()} payloads differ from the host's")
            dispatch.decode_accumulate(values, [payload], [codec], [1.0])
            device.decode_accumulate(on_device, [payload], [codec], [1.0])
        if not np.array_equal(on_device, values):
            raise RuntimeError(f"its sums of {codec.name.lower()} payloads differ from the host's")
