"""Sums over the GPUs of several processes by NCCL, as CuPy has it. Refuses to choose a device or a stream.

NCCL waits for ever for a process that does not take part: whoever uses this watches the time.
"""

from __future__ import annotations

import importlib
import struct
from typing import Any

from hpcps.errors import NotBuiltError
from hpcps.kernels.gpu.arrays import DeviceArray, address_of

__all__ = ["NAME_BYTES", "Communicator", "load_nccl", "new_name"]

NAME_BYTES = 128
"""NCCL_UNIQUE_ID_BYTES"""


def load_nccl() -> Any:
    """CuPy's module of NCCL.

    Raises:
        NotBuiltError: CuPy or NCCL is missing.
    """
    try:
        nccl = importlib.import_module("cupy.cuda.nccl")
    except ImportError as error:
        raise NotBuiltError(f"cannot load NCCL: {error}; pip install 'hpcps[gpu]'") from error
    if not nccl.available:
        raise NotBuiltError("cannot load NCCL: CuPy does not find it; pip install nvidia-nccl-cu12")
    return nccl


def new_name() -> bytes:
    """What several GPUs find each other by; made by one of them."""
    return bytes(each % 256 for each in load_nccl().get_unique_id())  # signed numbers before CuPy 14


class Communicator:
    """One of several GPUs that sum: the current device. Collective over them.

    Args:
        name: what ``new_name`` gave one of them.
        size: how many there are.
        index: of this one.

    Raises:
        NotBuiltError: CuPy or NCCL is missing.
    """

    def __init__(self, name: bytes, *, size: int, index: int) -> None:
        self._nccl = load_nccl()
        make = self._nccl.NcclCommunicator
        try:
            self._communicator = make(size, name, index)
        except TypeError:  # CuPy before 14
            self._communicator = make(size, struct.unpack(f"{NAME_BYTES}b", name), index)

    def all_reduce_(self, array: DeviceArray, stream: int) -> None:
        """Queue a sum in place; all begin theirs in the same order.

        Args:
            array: of float32 or float64, as long on all.
            stream: of the device, as a CUDA handle.
        """
        address, kind = address_of(array), getattr(self._nccl, f"NCCL_{array.dtype.name.upper()}")
        self._communicator.allReduce(address, address, array.size, kind, self._nccl.NCCL_SUM, stream)

    def abort(self) -> None:
        """Leave without waiting for the others: sums that are under way are void."""
        self._communicator.abort()
