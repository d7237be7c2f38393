"""The CUDA kernels as a module with ``get_function``: by CuPy from the shipped sources, or those built by nvcc.

Both are called alike: ``kernel(grid, block, args)``. Arguments are arrays and numpy scalars of the very type that the
kernel has, because CuPy passes a scalar with the width that it comes with.
"""

from __future__ import annotations

import functools
import importlib
import importlib.resources
from collections.abc import Callable
from typing import Any, Protocol, cast

import numpy as np

from hpcps.errors import NotBuiltError
from hpcps.kernels.gpu.arrays import address_of

__all__ = [
    "COMPILE_OPTIONS",
    "BuiltModule",
    "Kernel",
    "KernelModule",
    "Launcher",
    "SOURCES",
    "find_module",
    "kernel_source",
    "load_module",
    "num_tiles",
]

SOURCES = ("elements.h", "kernels.cuh", "topk.cuh")
"""In the order in which each includes the one before."""
COMPILE_OPTIONS = ("--std=c++17", "--fmad=false", "--ftz=false", "--prec-div=true")
"""For NVRTC: nothing that changes bits."""
_THREADS, _TILE = 256, 2048
"""Threads of a block, and elements or bytes that it takes (cuda_src/kernels.cuh)."""
_DROPPED_LINES = ("#pragma once", *(f'#include "{name}"' for name in SOURCES))


class Kernel(Protocol):
    """A kernel that can be launched."""

    def __call__(self, grid: tuple[int, ...], block: tuple[int, ...], args: tuple[Any, ...], /) -> object: ...


class KernelModule(Protocol):
    """Kernels by name."""

    def get_function(self, name: str) -> Kernel: ...


class Launcher:
    """Launches the kernels of a module, and looks each up once.

    Args:
        module: the kernels.
    """

    def __init__(self, module: KernelModule) -> None:
        self._find = functools.cache(module.get_function)

    def launch(self, name: str, num_blocks: int, *args: Any) -> None:
        """Queue the kernel ``hpcps_<name>_kernel``."""
        self._find(f"hpcps_{name}_kernel")((num_blocks,), (_THREADS,), args)

    def scan(self, values: Any, total: Any) -> None:
        """Put in place of each value the sum of those before it, and the sum of all into ``total``."""
        self.launch("scan", 1, values, np.int64(values.size), total)


def num_tiles(numel: int) -> int:
    """Blocks of threads for so many elements or bytes, at least 1."""
    return max(1, -(-numel // _TILE))


def kernel_source() -> str:
    """All kernels as one text that includes nothing."""
    folder = importlib.resources.files("hpcps.kernels") / "cuda_src"
    lines = (line for name in SOURCES for line in (folder / name).read_text(encoding="utf-8").splitlines())
    return "\n".join(line for line in lines if line not in _DROPPED_LINES) + "\n"


def load_module() -> KernelModule:
    """The kernels for CuPy's current device; they are compiled at the first call and cached on disk by CuPy.

    Raises:
        NotBuiltError: CuPy is missing.
    """
    try:
        cupy = importlib.import_module("cupy")
    except ImportError as error:
        raise NotBuiltError(f"cannot load the CUDA kernels: {error}; pip install 'hpcps[gpu]'") from error
    module = cupy.RawModule(code=kernel_source(), options=COMPILE_OPTIONS, backend="nvrtc")
    return cast(KernelModule, module)


class CupyModule:
    """The kernels by CuPy, for arrays and a stream of others.

    Args:
        device: CUDA's number of it.
        stream: gives the stream to launch on, as a CUDA handle.

    Raises:
        NotBuiltError: CuPy is missing.
    """

    def __init__(self, device: int, stream: Callable[[], int]) -> None:
        self._module = load_module()
        self._cuda = importlib.import_module("cupy").cuda
        self._device, self._stream = device, stream

    def get_function(self, name: str) -> Kernel:
        """The kernel of that name."""
        with self._cuda.Device(self._device):
            kernel = self._module.get_function(name)

        def call(grid: tuple[int, ...], block: tuple[int, ...], args: tuple[Any, ...], /) -> None:
            plain = tuple(arg if isinstance(arg, np.generic) else np.uint64(address_of(arg)) for arg in args)
            with self._cuda.Device(self._device), self._cuda.ExternalStream(self._stream(), self._device):
                kernel(grid, block, plain)

        return call


class BuiltModule:
    """The kernels that nvcc built into ``hpcps._native``.

    Args:
        stream: gives the stream to launch on, as a CUDA handle; 0 is the default stream.

    Raises:
        NotBuiltError: the extension has no CUDA part or there is no device.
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
            raise NotBuiltError(f"cannot use the built CUDA kernels: {why_none}; install or repair the NVIDIA driver")
        self._native = native
        self._stream = stream

    def get_function(self, name: str) -> Kernel:
        """The kernel of that name.

        Raises:
            KeyError: there is none.
        """
        kinds: str = self._native.cuda_arguments(name)
        launch, stream = self._native.cuda_launch, self._stream

        def call(grid: tuple[int, ...], block: tuple[int, ...], args: tuple[Any, ...], /) -> None:
            if len(args) != len(kinds):
                raise TypeError(f"cannot launch {name}: {len(args)} arguments, need {len(kinds)}; correct the call")
            plain = [_plain(kind, arg) for kind, arg in zip(kinds, args, strict=True)]
            launch(name, grid[0], block[0], plain, stream())

        return call


def _plain(kind: str, arg: Any) -> int | float:
    """An argument as the built launcher takes it: an address, an integer or a float."""
    if kind == "p" and hasattr(arg, "ndim") and arg.ndim > 0:
        return address_of(arg)
    return float(arg) if kind == "f" else int(arg)


def find_module(device: int, stream: Callable[[], int]) -> KernelModule:
    """The kernels for a CUDA device: those that nvcc built, or else by CuPy.

    Args:
        device: CUDA's number of it, the current one.
        stream: gives the stream to launch on, as a CUDA handle.

    Raises:
        NotBuiltError: there are neither.
    """
    try:
        return BuiltModule(stream)
    except NotBuiltError:
        return CupyModule(device, stream)
