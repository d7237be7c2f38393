"""The array interface that this package needs."""

from __future__ import annotations

from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

__all__ = ["ArrayModule", "DeviceArray", "address_of", "to_host"]


class DeviceArray(Protocol):
    """The subset of the CuPy and numpy array interface that this package uses."""

    @property
    def size(self) -> int: ...

    @property
    def ndim(self) -> int: ...

    @property
    def dtype(self) -> np.dtype[Any]: ...

    @property
    def flags(self) -> Any: ...

    def __getitem__(self, index: slice, /) -> Any: ...

    def fill(self, value: Any, /) -> None: ...


class ArrayModule(Protocol):
    """The subset of ``cupy`` and ``numpy`` that this package uses."""

    def empty(self, shape: int, dtype: Any) -> Any: ...

    def zeros(self, shape: int, dtype: Any) -> Any: ...

    def asarray(self, a: Any) -> Any: ...


def address_of(array: object) -> int:
    """Return the device or host address of the first element."""
    for name in ("__cuda_array_interface__", "__array_interface__"):
        interface = getattr(array, name, None)
        if interface is not None:
            return int(interface["data"][0])
    raise TypeError(f"cannot take the address of a {type(array).__name__}: need an array of cupy or numpy; convert it")


def to_host(array: Any) -> npt.NDArray[Any]:
    """Copy a device array to the host after all queued work on it; return a numpy array unchanged."""
    return array if isinstance(array, np.ndarray) else np.asarray(array.get())
