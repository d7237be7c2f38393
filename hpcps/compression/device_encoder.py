"""Gradients are encoded on the device where they are, so that only payloads cross to the host.

    gradient + residual ──kernels──▶ payload ──a stream of its own──▶ pinned memory ──▶ push
                                        └── if MPI reads the device's memory ─────────────┘

Torch owns all memory and says on which stream kernels run; CuPy or the extension launches them.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
import torch

from hpcps import kernels as native
from hpcps.compression.device import DEVICE_CODECS, Task
from hpcps.compression.spec import Codec, CodecSpec
from hpcps.errors import ConfigError
from hpcps.kernels.gpu import DeviceCodecs, KernelModule, find_module
from hpcps.torch.arrays import AS_TORCH, DeviceArray
from hpcps.torch.devices import accelerator
from hpcps.worker.client import Array, Bytes

__all__ = ["DeviceEncoder", "DeviceMemory", "choose_encoder", "enter", "is_encoded", "kernels_of"]

logger = logging.getLogger(__name__)

_HEAD_BYTES = 16
"""Before each payload: its bytes, and how many elements were not finite."""
_RACE_ELEMS, _RACE_ROUNDS = 1 << 20, 3
_RACE_KEEP_FRAC = 0.01
"""Of top-k."""


class DeviceMemory:
    """Makes arrays on a device."""

    def __init__(self, device: torch.device) -> None:
        self._device = device

    def empty(self, shape: int, dtype: Any) -> DeviceArray:
        name = np.dtype(dtype).name
        return DeviceArray(torch.empty(shape, dtype=AS_TORCH[name], device=self._device), name)

    def zeros(self, shape: int, dtype: Any) -> DeviceArray:
        array = self.empty(shape, dtype)
        array.fill(0)
        return array

    def asarray(self, a: Array) -> DeviceArray:
        array = self.empty(a.size, a.dtype)
        array.tensor.copy_(torch.from_numpy(a.view(np.dtype(f"i{a.itemsize}") if a.dtype.kind == "u" else a.dtype)))
        return array


def enter(device: torch.device, data: Array) -> DeviceArray:
    """A copy on a device, which is this thread's current one from now on."""
    accelerator(device).set_device(device)
    return DeviceMemory(device).asarray(data)


class DeviceEncoder:
    """Encodes on one device.

    Args:
        device: where the gradients are.
        kernels: that run on torch's current stream there.
    """

    def __init__(self, device: torch.device, kernels: KernelModule) -> None:
        self._device = device
        self.enter = partial(enter, device)
        self._memory = DeviceMemory(device)
        self._codecs = DeviceCodecs(self._memory, kernels)
        self._module: Any = accelerator(device)
        self._stream = self._module.Stream(device=device)
        self._slots: dict[int, torch.Tensor] = {}
        """By shard: pinned memory, which the last push has read to its end when the next one is made."""

    def put(self, residual: Array) -> DeviceArray:
        """A copy on the device."""
        return DeviceArray(torch.from_numpy(residual).to(self._device))

    def fetch(self, residual: DeviceArray) -> Array:
        """The reverse, once all work on it is done."""
        return residual.get()

    def encode(self, tasks: Mapping[int, Task]) -> dict[int, tuple[Bytes | DeviceArray, int]]:
        """The payload of each shard, and how many elements were not finite. One wait for all of them."""
        with self._module.device(self._device):
            made = {key: self._begin(task) for key, task in tasks.items()}
        self._stream.wait_stream(self._module.current_stream(self._device))
        with self._module.stream(self._stream):
            for key, each in made.items():
                crosses = each[:_HEAD_BYTES] if tasks[key].stays else each
                self._slot(key, crosses.numel()).copy_(crosses, non_blocking=True)
        self._stream.synchronize()
        return {key: self._read(key, task, made[key]) for key, task in tasks.items()}

    def start(self, tasks: Mapping[int, Task]) -> dict[int, Callable[[], tuple[Any, int]]]:
        """Queue the same on the current stream and wait for nothing; once that is through, each function tells."""
        with self._module.device(self._device):
            made = {key: self._begin(task) for key, task in tasks.items()}
        for key, each in made.items():
            self._slot(key, each.numel()).copy_(each, non_blocking=True)
        return {key: partial(self._read, key, task, made[key]) for key, task in tasks.items()}

    def _begin(self, task: Task) -> torch.Tensor:
        """Head and room for the largest payload, which the device fills."""
        spec, numel = task.spec, task.gradient.size
        whole = self._memory.empty(_HEAD_BYTES + spec.wire_bytes(numel), np.uint8)
        encoding = self._codecs.begin(
            spec.codec, task.gradient, whole[_HEAD_BYTES:], residual=task.residual, keep=spec.keep(numel)
        )
        whole.tensor[:_HEAD_BYTES].copy_(encoding.state[:2].tensor.view(torch.uint8))
        return whole.tensor

    def _slot(self, key: int, num_bytes: int) -> torch.Tensor:
        slot = self._slots.get(key)
        if slot is None or slot.numel() < num_bytes:
            try:
                slot = torch.empty(num_bytes, dtype=torch.uint8, device="cpu", pin_memory=True)
            except RuntimeError:  # the host has no more for it, and copies wait
                slot = torch.empty(num_bytes, dtype=torch.uint8, device="cpu")
            self._slots[key] = slot
        return slot[:num_bytes]

    def _read(self, key: int, task: Task, made: torch.Tensor) -> tuple[Bytes | DeviceArray, int]:
        on_host: Bytes = self._slots[key].numpy()
        num_bytes, num_not_finite = on_host[:_HEAD_BYTES].view(np.uint64).tolist()
        if task.spec.codec is not Codec.TOPK:
            num_bytes = task.spec.wire_bytes(task.gradient.size)
        whole = DeviceArray(made, np.uint8) if task.stays else on_host
        return whole[_HEAD_BYTES : _HEAD_BYTES + num_bytes], num_not_finite


def is_encoded(codec: str) -> bool:
    """Whether a device may encode shards with such a rule."""
    return codec == "auto" or CodecSpec.parse(codec).codec in DEVICE_CODECS


def choose_encoder(device: torch.device, *, where: str, numel: int) -> DeviceEncoder | None:
    """What encodes gradients on a device; None: the host does.

    Args:
        device: where they are.
        where: host, device, or auto: the quicker one.
        numel: elements of the largest shard.

    Raises:
        ConfigError: the device is asked for and cannot.
    """
    if where == "host" or device.type == "cpu":
        return None
    try:
        encoder = DeviceEncoder(device, kernels_of(device))
        host_s, device_s = _race(encoder, device, min(numel, _RACE_ELEMS))
    except Exception as error:  # whatever a driver, a compiler or CuPy may raise
        if where == "device":
            raise ConfigError(f"cannot encode gradients on {device}: {error}; or set compression.where auto") from error
        logger.info("the host encodes gradients: %s", error)
        return None
    is_quicker = device_s < host_s
    if where == "auto":
        who = f"{device} encodes gradients" if is_quicker else "the host encodes gradients"
        logger.info("%s: all codecs take %.2g ms there, %.2g ms on the host", who, 1e3 * device_s, 1e3 * host_s)
    return encoder if is_quicker or where == "device" else None


def kernels_of(device: torch.device) -> KernelModule:
    """The kernels, launched on torch's current stream there.

    Raises:
        NotBuiltError: there are none.
    """
    return find_module(device.index, lambda: int(accelerator(device).current_stream(device).cuda_stream))


def _race(encoder: DeviceEncoder, device: torch.device, numel: int) -> tuple[float, float]:
    """Seconds until payloads of all codecs are on the host: of a gradient that is there, and of one on the device.

    Raises:
        RuntimeError: the payloads differ.
    """
    given = np.random.default_rng(0).standard_normal(numel, np.float32)
    gradient, host_s, device_s = DeviceArray(torch.from_numpy(given).to(device)), 0.0, 0.0
    for codec in sorted(DEVICE_CODECS):
        spec = CodecSpec(codec=codec, keep_frac=_RACE_KEEP_FRAC if codec is Codec.TOPK else 0.0)
        out, residual = np.empty(spec.wire_bytes(numel), np.uint8), np.zeros_like(given)
        task, taken_s = Task(spec, gradient, encoder.put(residual)), []
        for _ in range(_RACE_ROUNDS):
            began_s = time.perf_counter()
            num_bytes, _ = native.encode(codec, given, out, residual=residual, keep=spec.keep(numel))
            between_s = time.perf_counter()
            payload, _ = encoder.encode({-1: task})[-1]
            taken_s.append((between_s - began_s, time.perf_counter() - between_s))
            if not np.array_equal(payload, out[:num_bytes]):
                raise RuntimeError(f"its payloads of {codec.name.lower()} are not those of the host")
        host_s += min(on_host_s for on_host_s, _ in taken_s)
        device_s += min(there_s for _, there_s in taken_s)
    return host_s, device_s
