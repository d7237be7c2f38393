"""Converts what h5py reads to the values of samples: tensors, strings, bytes, and dicts for records."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
import torch

__all__ = ["is_numeric", "to_bytes", "to_values"]


def is_numeric(dtype: np.dtype[Any]) -> bool:
    """Whether torch has this element type."""
    return dtype.base.kind in "biufc" and dtype.base.type not in (np.longdouble, np.clongdouble)


def to_values(rows: npt.NDArray[Any]) -> torch.Tensor | list[Any]:
    """Convert an array to one value per row: numbers to a tensor that may share its memory, other types to a list."""
    if is_numeric(rows.dtype):
        return torch.from_numpy(rows.astype(rows.dtype.newbyteorder("="), copy=False))
    if rows.dtype.names:
        fields = {name: to_values(rows[name].copy()) for name in rows.dtype.names}
        return [{name: values[row] for name, values in fields.items()} for row in range(len(rows))]
    return [_to_value(row) for row in rows]


def _to_value(value: Any) -> Any:
    if isinstance(value, np.ndarray):
        return to_values(value.copy())  # a sample that occurs twice in a batch has memory of its own
    if isinstance(value, bytes):
        return value.decode(errors="surrogateescape")
    return value.tobytes() if isinstance(value, np.void) else value


def to_bytes(values: Any) -> bytes:
    """Serialize the result of `to_values` for a digest; equal values give equal bytes in every process."""
    if isinstance(values, torch.Tensor):
        return values.numpy().tobytes()
    if isinstance(values, list | dict):
        return b"[%b]" % b",".join(map(to_bytes, values.values() if isinstance(values, dict) else values))
    return ascii(values).encode()
