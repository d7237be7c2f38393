"""Turns the columns of a file into batches: allocates the results of the kernels in ``reference/columns.py``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcps.kernels import load_kernels
from hpcps.kernels.reference import columns as reference
from hpcps.kernels.reference.columns import Array

__all__ = ["hash_texts", "interleave"]

_loaded, _fallback_reason = load_kernels()
_kernels: Any = reference if _fallback_reason else _loaded


def interleave(columns: Sequence[Array]) -> Array:
    """Return the matrix with these columns, which have one dtype of 4 or 8 bytes."""
    matrix = np.empty((len(columns[0]), len(columns)), columns[0].dtype)
    _kernels.interleave(list(map(_bytes, columns)), _bytes(matrix), matrix.itemsize)
    return matrix


def hash_texts(data: Array, bounds: Array) -> Array:
    """Return the int64 id of each text ``data[bounds[i] : bounds[i + 1]]``; that of an empty one is 0."""
    ids = np.empty((len(bounds) - 1,), np.int64)
    _kernels.hash_texts(data, bounds, ids)
    return ids


def _bytes(array: Array) -> Array:
    return array.ravel().view(np.uint8)
