"""The kernels of `hpcps.kernels.gpu` on the mock device: on its streams, in its memory, by the shim for CPUs."""

from __future__ import annotations

import ctypes
import itertools
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "gpu"))

from host_module import HostModule, build_library

from hpcps.kernels.gpu.arrays import address_of

_one_at_a_time = threading.Lock()  # the shim has one machine
_calls: dict[int, Callable[[], None]] = {}
_numbers = itertools.count()


@ctypes.CFUNCTYPE(None, ctypes.c_int64)
def _run(number: int) -> None:
    _calls.pop(number)()


def queue(call: Callable[[], None]) -> None:
    """Let the current stream call a function when it reaches it."""
    number = next(_numbers)
    _calls[number] = call
    torch.ops.standin.call(ctypes.cast(_run, ctypes.c_void_p).value, number)


def on_host(array: Any) -> np.ndarray:
    """An array of the device as one of numpy in the same memory."""
    return memory_at(address_of(array), array.size, array.dtype)


def memory_at(address: int, numel: int, dtype: Any) -> np.ndarray:
    """Memory of the device, for what runs there."""
    if not numel:
        return np.empty(0, dtype)
    start = torch.ops.standin.usable(address)
    return np.frombuffer((ctypes.c_uint8 * (numel * np.dtype(dtype).itemsize)).from_address(start), dtype)


class StandinModule:
    """Stands in for `find_module`."""

    def __init__(self, device: int, stream: Callable[[], int]) -> None:
        self._module = HostModule(build_library())
        self._device = device

    def get_function(self, name: str) -> Callable[..., None]:
        kernel = self._module.get_function(name)

        def launch(grid: tuple[int, ...], block: tuple[int, ...], args: tuple[Any, ...]) -> None:
            current = torch.accelerator.current_device_index()
            if current != self._device:  # as CUDA, where a stream belongs to a device
                raise RuntimeError(f"standin: invalid stream: current is device {current}, not {self._device}")

            def run() -> None:  # the arguments keep their memory until then
                with _one_at_a_time:
                    kernel(grid, block, _arguments(name, args))

            queue(run)

        return launch


def _arguments(name: str, args: tuple[Any, ...]) -> tuple[Any, ...]:
    """On the host, also where an array holds addresses."""
    found = [arg if isinstance(arg, np.generic) else on_host(arg) for arg in args]
    if name == "hpcps_combine_kernel":
        terms = found[2] = found[2].copy()
        terms[::2] = [torch.ops.standin.usable(address) for address in terms[::2].tolist()]
    return tuple(found)
