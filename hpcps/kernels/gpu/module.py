"""Loads the CUDA kernels: compiled by CuPy from the shipped sources, or prebuilt by nvcc.

Both are called as ``kernel(grid, block, args)``. Arguments are arrays and numpy scalars of exactly the kernel's
parameter type, because CuPy passes a scalar with its own width.
"""

from __future__ import annotations

import functools
import importlib
import importlib.resources
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Protocol, cast

import numpy as np

from hpcps.errors import NotBuiltError
from hpcps.kernels.gpu.arrays import address_of

__all__ = ["INSTALL_CUPY", "KernelModule", "Launcher", "find_module", "num_tiles"]

INSTALL_CUPY = "pip install 'hpcps[gpu]' with a torch for CUDA 13, or 'hpcps[gpu-cuda12]' with one for CUDA 12"
"""CuPy takes NVRTC from torch's dependencies, so both must be built for the same CUDA."""
SOURCES = ("elements.h", "kernels.cuh", "topk.cuh")
"""Each file includes the previous one."""
COMPILE_OPTIONS = ("--std=c++17", "--fmad=false", "--prec-div=true")
"""NVRTC options. CuPy appends ``-ftz=true``, which the sources are immune to (cuda_src/elements.h)."""
_THREADS, _TILE = 256, 2048
"""Threads per block, and elements or bytes per block (cuda_src/kernels.cuh)."""
_DROPPED_LINES = ("#pragma once", *(f'#include "{name}"' for name in SOURCES))


class Kernel(Protocol):
    """A kernel that can be launched."""

    def __call__(self, grid: tuple[int, ...], block: tuple[int, ...], args: tuple[Any, ...], /) -> object: ...


class KernelModule(Protocol):
    """Kernels by name."""

    def get_function(self, name: str) -> Kernel: ...


class Launcher:
    """Launches the kernels of a module and caches their lookup."""

    def __init__(self, module: KernelModule) -> None:
        self._find = functools.cache(module.get_function)

    def launch(self, name: str, num_blocks: int, *args: Any) -> None:
        """Queue the kernel ``hpcps_<name>_kernel``."""
        self._find(f"hpcps_{name}_kernel")((num_blocks,), (_THREADS,), args)

    def scan(self, values: Any, total: Any) -> None:
        """Queue an exclusive prefix sum in place; ``total`` receives the sum of all values."""
        self.launch("scan", 1, values, np.int64(values.size), total)


def num_tiles(numel: int) -> int:
    """Return the number of thread blocks for ``numel`` elements or bytes, at least 1."""
    return max(1, -(-numel // _TILE))


def kernel_source() -> str:
    """Return the source of all kernels as one text without includes."""
    directory = importlib.resources.files("hpcps.kernels") / "cuda_src"
    lines = (line for name in SOURCES for line in (directory / name).read_text(encoding="utf-8").splitlines())
    return "\n".join(line for line in lines if line not in _DROPPED_LINES) + "\n"


def load_module() -> KernelModule:
    """Return the kernels for CuPy's current device. CuPy compiles them on first use and caches them on disk.

    Raises:
        NotBuiltError: CuPy is missing.
    """
    try:
        cupy = importlib.import_module("cupy")
    except ImportError as error:
        raise NotBuiltError(f"cannot load the CUDA kernels: {error}; {INSTALL_CUPY}") from error
    module = cupy.RawModule(code=kernel_source(), options=COMPILE_OPTIONS, backend="nvrtc")
    return cast(KernelModule, module)


class CupyModule:
    """The kernels compiled by CuPy, launched on external arrays and an external stream.

    Args:
        device: CUDA device index.
        stream: returns the CUDA handle of the stream to launch on.

    Raises:
        NotBuiltError: CuPy is missing.
    """

    def __init__(self, device: int, stream: Callable[[], int]) -> None:
        self._module = load_module()
        self._cuda = importlib.import_module("cupy").cuda
        self._device = device
        self._stream = stream

    def get_function(self, name: str) -> Kernel:
        """Look up a kernel by name."""
        with self._cuda.Device(self._device):
            kernel = self._module.get_function(name)

        def call(grid: tuple[int, ...], block: tuple[int, ...], args: tuple[Any, ...], /) -> None:
            plain = tuple(arg if isinstance(arg, np.generic) else np.uint64(address_of(arg)) for arg in args)
            with self._cuda.Device(self._device), self._wrap(self._stream()):
                kernel(grid, block, plain)

        return call

    def _wrap(self, handle: int) -> Any:
        """CuPy's object for a stream of the current device."""
        if hasattr(self._cuda.Stream, "from_external"):  # from CuPy 14, where ExternalStream warns
            return self._cuda.Stream.from_external(SimpleNamespace(__cuda_stream__=lambda: (0, handle)))
        return self._cuda.ExternalStream(handle, self._device)


class BuiltModule:
    """The kernels that nvcc built into ``hpcps._native``.

    Args:
        stream: returns the CUDA handle of the stream to launch on; 0 is the default stream.

    Raises:
        NotBuiltError: the extension was built without CUDA, there is no device, or the current one cannot run its code.
    """

    def __init__(self, stream: Callable[[], int] = lambda: 0) -> None:
        try:
            native = importlib.import_module("hpcps._native")
        except ImportError as error:
            raise NotBuiltError(f"cannot load the built CUDA kernels: {error}; install with HPCPS_EXT=on") from error
        if not hasattr(native, "cuda_launch"):
            raise NotBuiltError(
                "cannot load the built CUDA kernels: hpcps._native was built without CUDA; put nvcc on PATH and install"
                " again with HPCPS_CUDA=on"
            )
        num_devices, why_none = native.cuda_device_count()
        if num_devices == 0:
            raise NotBuiltError(f"cannot use the built CUDA kernels: {why_none}; check the driver, or install CuPy")
        self._native = native
        self._stream = stream

    def get_function(self, name: str) -> Kernel:
        """Look up a kernel by name; raises KeyError if there is none."""
        kinds: str = self._native.cuda_arguments(name)
        launch = self._native.cuda_launch
        stream = self._stream

        def call(grid: tuple[int, ...], block: tuple[int, ...], args: tuple[Any, ...], /) -> None:
            if len(args) != len(kinds):
                raise TypeError(f"cannot launch {name}: {len(args)} arguments, need {len(kinds)}; correct the call")
            plain = [_plain(kind, arg) for kind, arg in zip(kinds, args, strict=True)]
            launch(name, grid[0], block[0], plain, stream())

        return call


def _plain(kind: str, arg: Any) -> int | float:
    """Convert an argument for the extension's launcher to an address, an integer or a float."""
    if kind == "p" and hasattr(arg, "ndim") and arg.ndim > 0:
        return address_of(arg)
    return float(arg) if kind == "f" else int(arg)


def find_module(device: int, stream: Callable[[], int]) -> KernelModule:
    """Return the kernels for a CUDA device: those built by nvcc if they run on it, else CuPy's.

    Args:
        device: index of the current CUDA device.
        stream: returns the CUDA handle of the stream to launch on.

    Raises:
        NotBuiltError: neither is available.
    """
    try:
        return BuiltModule(stream)
    except NotBuiltError:
        return CupyModule(device, stream)
