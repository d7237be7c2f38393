"""Array types and argument checks, with the same exception types and messages as ``ext/arrays.h``.

A wrong array type raises ``TypeError``; a wrong size, alignment or overlap raises ``ValueError``.
"""

from __future__ import annotations

from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

__all__ = [
    "Bytes",
    "Floats",
    "RealArray",
    "check_no_overlap",
    "check_bytes",
    "check_input",
    "check_real",
    "check_typed",
    "check_writable",
    "check_written",
]

RealArray: TypeAlias = npt.NDArray[np.floating[Any]]
"""An array of float32 or float64."""

Floats: TypeAlias = npt.NDArray[np.float32]

Bytes: TypeAlias = npt.NDArray[np.uint8]
"""A payload or a buffer for one."""


def check_real(array: object, what: str) -> None:
    """Require an aligned one-dimensional float32 or float64 array."""
    _check_array(array, what, (np.float32, np.float64))


def check_bytes(array: object, what: str) -> None:
    """Require a one-dimensional uint8 array."""
    _check_array(array, what, (np.uint8,), remedy="view it as uint8")


def check_typed(array: object, what: str, dtype: type[np.generic]) -> None:
    """Require an aligned one-dimensional array of this dtype."""
    _check_array(array, what, (dtype,))


def _check_array(array: object, what: str, dtypes: tuple[type, ...], remedy: str = "convert it first") -> None:
    if not isinstance(array, np.ndarray):
        raise TypeError(f"cannot {what}: it is no array; pass a list of arrays")
    if array.dtype not in dtypes:
        need = " or ".join(str(np.dtype(each)) for each in dtypes)
        raise TypeError(f"cannot {what}: dtype {array.dtype}, need {need}; {remedy}")
    if array.ndim != 1:
        raise TypeError(f"cannot {what}: {array.ndim} dimensions, need 1; flatten it first")
    if not array.flags.c_contiguous:
        raise TypeError(f"cannot {what}: its elements are not contiguous; pass a contiguous array")
    if not array.flags.aligned:
        raise ValueError(f"cannot {what}: its memory is not aligned to its elements; copy it into an aligned array")


def check_writable(array: npt.NDArray[Any], what: str) -> None:
    """Require a writable array."""
    if not array.flags.writeable:
        raise TypeError(f"cannot {what}: it is read-only; pass an array that may be written")


def check_written(array: RealArray, what: str) -> None:
    """Require a writable array that passes `check_real`."""
    check_real(array, what)
    check_writable(array, what)


def check_no_overlap(array: npt.NDArray[Any], what: str, other: npt.NDArray[Any], name: str) -> None:
    """Require that two arrays do not overlap."""
    if np.may_share_memory(array, other):
        raise ValueError(f"cannot {what}: it shares memory with {name}; pass separate arrays")


def check_input(array: RealArray, what: str, other: RealArray, name: str) -> None:
    """Require that an array has the dtype and size of another one and does not overlap it."""
    check_real(array, what)
    if array.dtype != other.dtype:
        raise TypeError(f"cannot {what}: dtype {array.dtype}, {name} is {other.dtype}; pass arrays of one dtype")
    if array.size != other.size:
        raise ValueError(f"cannot {what}: {array.size} elements, {name} has {other.size}; pass arrays of one size")
    check_no_overlap(array, what, other, name)
