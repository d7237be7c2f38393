"""The backends for the GPU kernel tests: the shim on the CPU, a GPU through CuPy, a GPU through the extension."""

from __future__ import annotations

import importlib
from typing import Any

import numpy as np
from host_module import HostModule, build_library, compiler
from native_arrays import NativeArrays

from hpcps.core.codecs import Codec
from hpcps.errors import NotBuiltError
from hpcps.kernels.gpu.arrays import to_host
from hpcps.kernels.gpu.codecs import DeviceCodecs
from hpcps.kernels.gpu.module import BuiltModule, load_module
from hpcps.kernels.reference.codecs import payload_bytes

NAMES = ("shim", "cupy", "built")


class WaitingCodecs(DeviceCodecs):
    """The device's codecs with the signatures of the CPU's, with which the tests compare them."""

    def encode(self, codec: int, x: Any, out: Any, **options: Any) -> tuple[int, int]:
        num_bytes, num_not_finite = to_host(self.begin(codec, x, out, **options)[:2]).tolist()
        return num_bytes if codec == Codec.TOPK else payload_bytes(codec, x.size, 4), num_not_finite

    def decode(self, codec: int, payload: Any, out: Any) -> None:
        self.decode_accumulate(out, [payload], [codec], [1.0], assign=True)


class Rig:
    """Codecs and the ways to and from their arrays."""

    def __init__(self, name: str, xp: Any, module: Any) -> None:
        self.name = name
        self.xp = xp
        self.module = module
        self.codecs = WaitingCodecs(xp, module)

    def to_device(self, host: np.ndarray) -> Any:
        """A copy on the device; a host array's offset from an aligned address is kept."""
        offset = host.ctypes.data % 16
        storage = np.zeros(host.nbytes + offset, np.uint8)
        storage[offset:] = host.view(np.uint8)
        return self.xp.asarray(storage)[offset:].view(host.dtype)

    def to_host(self, array: Any) -> np.ndarray:
        return to_host(array)

    def synchronize(self) -> None:
        if self.name == "cupy":
            self.xp.cuda.get_current_stream().synchronize()
        elif self.name == "built":
            self.xp.synchronize()


def why_not(name: str) -> str:
    """Why a backend cannot be used, empty where it can."""
    if name == "shim":
        return "" if compiler() else "no C++ compiler to build the kernels for the CPU"
    try:
        importlib.import_module("cupy").zeros(1) if name == "cupy" else BuiltModule()
    except (ImportError, RuntimeError, NotBuiltError) as error:
        return str(error)
    return ""


def make_rig(name: str, *, seed: int = 1) -> Rig:
    if name == "shim":
        return Rig(name, AlignedNumpy(), HostModule(build_library(), seed=seed))
    if name == "cupy":
        return Rig(name, importlib.import_module("cupy"), load_module())
    return Rig(name, NativeArrays(), BuiltModule())


class AlignedNumpy:
    """numpy, with allocations that begin at a multiple of 16 as those of devices do."""

    def empty(self, shape: int, dtype: Any) -> np.ndarray:
        num_bytes = shape * np.dtype(dtype).itemsize
        storage = np.random.default_rng(shape).bytes(num_bytes + 16)  # never zeros by chance
        whole = np.frombuffer(bytearray(storage), np.uint8)
        offset = -whole.ctypes.data % 16
        return whole[offset : offset + num_bytes].view(dtype)

    def zeros(self, shape: int, dtype: Any) -> np.ndarray:
        array = self.empty(shape, dtype)
        array.fill(0)
        return array

    def asarray(self, host: np.ndarray) -> np.ndarray:
        array = self.empty(host.size, host.dtype)
        array[:] = host
        return array
