"""NCCL all-reduce through CuPy. The caller chooses the device and the stream.

NCCL waits forever for a missing process, so the caller must enforce a timeout.
"""

from __future__ import annotations

import importlib
import struct
from typing import Any

from hpcps.errors import NotBuiltError
from hpcps.kernels.gpu.arrays import DeviceArray, address_of
from hpcps.kernels.gpu.module import INSTALL_CUPY

__all__ = ["UNIQUE_ID_BYTES", "Communicator", "load_nccl", "new_unique_id"]

UNIQUE_ID_BYTES = 128
"""NCCL_UNIQUE_ID_BYTES"""


def load_nccl() -> Any:
    """Import CuPy's NCCL module.

    Raises:
        NotBuiltError: CuPy or NCCL is missing.
    """
    try:
        nccl = importlib.import_module("cupy.cuda.nccl")
    except ImportError as error:
        raise NotBuiltError(f"cannot load NCCL: {error}; {INSTALL_CUPY}") from error
    if not nccl.available:
        raise NotBuiltError(f"cannot load NCCL: CuPy does not find torch's; uninstall CuPy, then {INSTALL_CUPY}")
    return nccl


def new_unique_id() -> bytes:
    """Create an NCCL unique id. One process calls this and sends the id to the others."""
    return bytes(each % 256 for each in load_nccl().get_unique_id())  # signed numbers before CuPy 14


class Communicator:
    """An NCCL communicator on the current device. Construction is collective.

    Args:
        name: the NCCL unique id.
        size: number of processes.
        index: rank of this process among them.

    Raises:
        NotBuiltError: CuPy or NCCL is missing.
    """

    def __init__(self, name: bytes, *, size: int, index: int) -> None:
        self._nccl = load_nccl()
        make = self._nccl.NcclCommunicator
        try:
            self._communicator = make(size, name, index)
        except TypeError:  # CuPy before 14
            self._communicator = make(size, struct.unpack(f"{UNIQUE_ID_BYTES}b", name), index)

    def all_reduce_(self, array: DeviceArray, stream: int) -> None:
        """Queue an in-place sum. All processes must queue theirs in the same order.

        Args:
            array: float32 or float64, the same length in all processes.
            stream: CUDA handle of a stream of the device.
        """
        address = address_of(array)
        kind = getattr(self._nccl, f"NCCL_{array.dtype.name.upper()}")
        self._communicator.allReduce(address, address, array.size, kind, self._nccl.NCCL_SUM, stream)

    def abort(self) -> None:
        """Close without waiting for the other processes; all-reduces in flight are discarded."""
        self._communicator.abort()
