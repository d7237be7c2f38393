"""Encodes gradients on their device, so that only payloads are copied to the host.

    gradient + residual ──kernels──▶ payload ──copy stream──▶ pinned memory ──▶ push
                                        └── with GPU-aware MPI ──────────────────┘

Torch owns all memory and chooses the stream; CuPy or the extension launches the kernels.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
import torch

from hpcps.compression import dispatch
from hpcps.compression.device import DEVICE_CODECS, Task
from hpcps.core.codecs import Codec, CodecSpec
from hpcps.errors import ConfigError
from hpcps.kernels.gpu.codecs import DeviceCodecs
from hpcps.kernels.gpu.module import KernelModule, find_module
from hpcps.torch.device.arrays import AS_TORCH, TensorArray
from hpcps.torch.device.devices import accelerator
from hpcps.worker.client import Array, Bytes

__all__ = ["DeviceEncoder", "DeviceMemory", "choose_encoder", "enter", "is_encoded", "kernels_of"]

logger = logging.getLogger(__name__)

_HEAD_BYTES = 16
"""Size of the header before each payload: the payload size and the non-finite count."""
_CHECK_ELEMS = 1 << 14
_CHECK_KEEP_FRAC = 0.01
"""The top-k fraction in the check of the kernels."""


class DeviceMemory:
    """Allocates arrays on a device."""

    def __init__(self, device: torch.device) -> None:
        self._device = device

    def empty(self, shape: int, dtype: Any) -> TensorArray:
        name = np.dtype(dtype).name
        return TensorArray(torch.empty(shape, dtype=AS_TORCH[name], device=self._device), name)

    def zeros(self, shape: int, dtype: Any) -> TensorArray:
        array = self.empty(shape, dtype)
        array.fill(0)
        return array

    def asarray(self, a: Array) -> TensorArray:
        array = self.empty(a.size, a.dtype)
        array.tensor.copy_(torch.from_numpy(a.view(np.dtype(f"i{a.itemsize}") if a.dtype.kind == "u" else a.dtype)))
        return array


def enter(device: torch.device, data: Array) -> TensorArray:
    """Make a device current in this thread and copy data to it."""
    accelerator(device).set_device(device)
    return DeviceMemory(device).asarray(data)


class DeviceEncoder:
    """Encodes gradients on one device.

    Args:
        device: the gradients' device.
        kernels: launched on torch's current stream of that device.
    """

    def __init__(self, device: torch.device, kernels: KernelModule) -> None:
        self._device = device
        self.enter = partial(enter, device)
        self._memory = DeviceMemory(device)
        self._codecs = DeviceCodecs(self._memory, kernels)
        self._module: Any = accelerator(device)
        self._stream = self._module.Stream(device=device)
        self._slots: dict[int, torch.Tensor] = {}
        """Pinned buffers by shard key. A shard's previous push has finished reading when the next one is encoded."""

    def put(self, residual: Array) -> TensorArray:
        """Copy a residual to the device."""
        return TensorArray(torch.from_numpy(residual).to(self._device))

    def fetch(self, residual: TensorArray) -> Array:
        """Copy a residual to the host after all queued work on it."""
        return residual.get()

    def encode(self, tasks: Mapping[int, Task]) -> dict[int, tuple[Bytes | TensorArray, int]]:
        """Return each shard's payload and non-finite count; synchronizes once for all shards."""
        with self._module.device(self._device):
            buffers = {key: self._begin(task) for key, task in tasks.items()}
        self._stream.wait_stream(self._module.current_stream(self._device))
        with self._module.stream(self._stream):
            for key, each in buffers.items():
                copied = each[:_HEAD_BYTES] if tasks[key].keep_on_device else each
                self._slot(key, copied.numel()).copy_(copied, non_blocking=True)
        self._stream.synchronize()
        return {key: self._read(key, task, buffers[key]) for key, task in tasks.items()}

    def start(self, tasks: Mapping[int, Task]) -> dict[int, Callable[[], tuple[Any, int]]]:
        """Queue `encode` on the current stream without waiting. Call the returned functions once it has finished."""
        with self._module.device(self._device):
            buffers = {key: self._begin(task) for key, task in tasks.items()}
        for key, each in buffers.items():
            self._slot(key, each.numel()).copy_(each, non_blocking=True)
        return {key: partial(self._read, key, task, buffers[key]) for key, task in tasks.items()}

    def _begin(self, task: Task) -> torch.Tensor:
        """Queue the encoding into a new buffer with space for the header and the largest payload."""
        spec = task.spec
        numel = task.gradient.size
        whole = self._memory.empty(_HEAD_BYTES + spec.wire_bytes(numel), np.uint8)
        state = self._codecs.begin(
            spec.codec, task.gradient, whole[_HEAD_BYTES:], residual=task.residual, keep=spec.keep(numel)
        )
        whole.tensor[:_HEAD_BYTES].copy_(state[:2].tensor.view(torch.uint8))
        return whole.tensor

    def _slot(self, key: int, num_bytes: int) -> torch.Tensor:
        slot = self._slots.get(key)
        if slot is None or slot.numel() < num_bytes:
            try:
                slot = torch.empty(num_bytes, dtype=torch.uint8, device="cpu", pin_memory=True)
            except RuntimeError:  # out of pinned memory: copies become synchronous
                slot = torch.empty(num_bytes, dtype=torch.uint8, device="cpu")
            self._slots[key] = slot
        return slot[:num_bytes]

    def _read(self, key: int, task: Task, buffer: torch.Tensor) -> tuple[Bytes | TensorArray, int]:
        on_host: Bytes = self._slots[key].numpy()
        num_bytes, num_not_finite = on_host[:_HEAD_BYTES].view(np.uint64).tolist()
        if task.spec.codec is not Codec.TOPK:
            num_bytes = task.spec.wire_bytes(task.gradient.size)
        whole = TensorArray(buffer, np.uint8) if task.keep_on_device else on_host
        return whole[_HEAD_BYTES : _HEAD_BYTES + num_bytes], num_not_finite


def is_encoded(codec: str) -> bool:
    """Return whether a device may encode shards that have this rule."""
    return codec == "auto" or CodecSpec.parse(codec).codec in DEVICE_CODECS


def choose_encoder(device: torch.device, *, where: str) -> DeviceEncoder | None:
    """Return the encoder for gradients on a device, or None to encode on the host.

    Args:
        device: the gradients' device.
        where: host, device, or auto for the device if its kernels work.

    Raises:
        ConfigError: ``where`` is device, but the device cannot encode.
    """
    if where == "host" or device.type == "cpu":
        return None
    try:
        encoder = DeviceEncoder(device, kernels_of(device))
        _check(encoder)
    except Exception as error:  # the driver, the compiler and CuPy raise arbitrary types
        if where == "device":
            raise ConfigError(f"cannot encode gradients on {device}: {error}; or set compression.where auto") from error
        logger.info("the host encodes gradients: %s", error)
        return None
    logger.info("%s encodes gradients", device)
    return encoder


def kernels_of(device: torch.device) -> KernelModule:
    """Return the kernels of a device, launched on torch's current stream.

    Raises:
        NotBuiltError: no kernels are available.
    """
    return find_module(device.index, lambda: int(accelerator(device).current_stream(device).cuda_stream))


def _check(encoder: DeviceEncoder) -> None:
    """Raise RuntimeError unless every codec gives the host's payloads, without a residual and with one."""
    values = np.random.default_rng(0).standard_normal(_CHECK_ELEMS, np.float32)
    for codec in sorted(DEVICE_CODECS):
        spec = CodecSpec(codec=codec, keep_frac=_CHECK_KEEP_FRAC if codec is Codec.TOPK else 0.0)
        out = np.empty(spec.wire_bytes(values.size), np.uint8)
        residual = np.zeros_like(values)
        task = Task(spec, encoder.put(values), encoder.put(residual))
        for _ in range(2):
            num_bytes, _ = dispatch.encode(codec, values, out, residual=residual, keep=spec.keep(values.size))
            if not np.array_equal(encoder.encode({-1: task})[-1][0], out[:num_bytes]):
                raise RuntimeError(f"its {codec.name.lower()} payloads differ from the host's")
