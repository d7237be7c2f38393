"""Turns the columns of a file into batches: allocates the results of the kernels in ``reference/columns.py``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from hpcps.kernels.load import load_kernels
from hpcps.kernels.reference import columns as reference
from hpcps.kernels.reference.columns import Array

__all__ = ["gather_runs", "hash_texts", "interleave"]

_loaded, _fallback_reason = load_kernels()
_kernels: Any = reference if _fallback_reason else _loaded
_SINGLE_ROWS = np.zeros(0, np.int64)


def interleave(columns: Sequence[Array], empty: Callable[..., Array] = np.empty) -> Array:
    """Return the matrix with these columns, which have one dtype of 4 or 8 bytes."""
    matrix = empty((len(columns[0]), len(columns)), columns[0].dtype)
    _kernels.interleave(list(map(_bytes, columns)), _bytes(matrix), matrix.itemsize)
    return matrix


def gather_runs(sources: Sequence[Array], counts: Array, starts: Array, lengths: Array = _SINGLE_ROWS) -> Array:
    """Return runs of rows, ``counts`` of them from each of some arrays with the same kind of row."""
    row = np.empty(sources[0].shape[1:], sources[0].dtype)
    out = np.empty((lengths.sum() if len(lengths) else len(starts), *row.shape), row.dtype)
    _kernels.gather_runs(list(map(_bytes, sources)), counts, starts, lengths, _bytes(out), row.nbytes)
    return out


def hash_texts(data: Array, bounds: Array, empty: Callable[..., Array] = np.empty) -> Array:
    """Return the int64 id of each text ``data[bounds[i] : bounds[i + 1]]``; that of an empty one is 0."""
    ids = empty((len(bounds) - 1,), np.int64)
    _kernels.hash_texts(data, bounds, ids)
    return ids


def _bytes(array: Array) -> Array:
    return array.ravel().view(np.uint8)
