"""Observes which tensors and columns of a loader's batches each table looks up, and predicts the ids of later batches.

A model calls its tables one after another. With a prediction, the first call fetches the rows of all in one request.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import torch

from hpcps.embedding.client import Ids
from hpcps.protocol.table_spec import ANY_ID
from hpcps.torch.trace.nested import tensors_in
from hpcps.worker.client import Array

__all__ = ["IdColumns"]

_INTEGERS = (torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8, torch.bool)
_FLOATS = (torch.float32, torch.float64)
"""Some models take all features as one matrix of floats."""
_MAX_COLUMNS = 4096
"""A wider tensor is matched only as a whole."""
_MAX_LOOKUPS = 1024
"""Observed per batch. A script that makes more, as in an evaluation within the batch, does not take them from it."""


class _Source(NamedTuple):
    """A tensor of a batch by its position, its columns (None: all), and a number by which ids are reduced (0: none)."""

    tensor: int
    columns: tuple[int, int] | None = None
    modulus: int = 0

    def read(self, arrays: dict[int, Array]) -> Ids | None:
        array = arrays.get(self.tensor)
        if array is None or (self.columns is not None and array.ndim < 2):
            return None
        ids = _as_ids(array if self.columns is None else array[:, slice(*self.columns)])
        return ids % self.modulus if self.modulus else ids


class IdColumns:
    """The sources of each table's ids in the batches of one loader. Batches 1, 2, 4, 8 and so on are observed."""

    def __init__(self) -> None:
        self._num_batches = 0
        self._num_lookups_left = 0
        self._arrays: dict[int, Array] = {}
        self._sources: dict[int, list[_Source]] = {}
        self._observed: dict[int, list[_Source]] = {}

    def begin_batch(self, batch: object) -> dict[int, Ids]:
        """Return the ids that a batch is expected to look up, by table."""
        self._sources = self._observed or self._sources
        self._observed = {}
        self._num_batches += 1
        is_observed = self._num_batches.bit_count() == 1
        self._num_lookups_left = _MAX_LOOKUPS if is_observed else 0
        tensors = enumerate(tensors_in(batch) if is_observed or self._sources else ())
        arrays = {index: tensor.numpy() for index, tensor in tensors if _may_hold_ids(tensor)}
        self._arrays = arrays if is_observed else {}
        expected = {}
        for table, sources in self._sources.items():
            if parts := [ids for source in sources if (ids := source.read(arrays)) is not None]:
                expected[table] = parts[0] if len(parts) == 1 else np.concatenate(parts)
        return expected

    def observe(self, table: int, ids: Ids, num_rows: int) -> None:
        """Record a lookup of the current batch in a table of ``num_rows``."""
        if not self._num_lookups_left:
            return
        self._num_lookups_left -= 1
        flat = ids.reshape(-1)
        for modulus in (0, num_rows) if num_rows < ANY_ID else (0,):
            for source in self._candidates(flat, modulus):
                if (found := source.read(self._arrays)) is not None and np.array_equal(found, flat):
                    if source not in self._observed.setdefault(table, []):
                        self._observed[table].append(source)
                    return

    def _candidates(self, ids: Ids, modulus: int) -> Iterator[_Source]:
        """The tensors of the right size, and the runs of columns whose first value fits in every sample."""
        for index, array in self._arrays.items():
            if array.size == ids.size:
                yield _Source(index, None, modulus)
            elif array.ndim > 1 and array.size > ids.size and array.shape[1] <= _MAX_COLUMNS:
                width, rest = divmod(ids.size, len(array) * math.prod(array.shape[2:]))
                if rest:
                    continue
                some = array[:16].reshape(len(array[:16]), array.shape[1], -1)[:, :, 0]
                firsts = _as_ids(some).reshape(some.shape)
                fits = (firsts % modulus if modulus else firsts) == ids.reshape(len(array), -1)[:16, :1]
                for begin in np.flatnonzero(fits.all(axis=0)).tolist():
                    yield _Source(index, (begin, begin + width), modulus)


def _may_hold_ids(tensor: torch.Tensor) -> bool:
    is_plain = type(tensor) is torch.Tensor and tensor.layout is torch.strided and not tensor.is_nested
    if not is_plain or not tensor.is_cpu or tensor.requires_grad:
        return False
    return tensor.dtype in _INTEGERS or (tensor.dtype in _FLOATS and tensor.dim() <= 2)


def _as_ids(array: Array) -> Ids:
    if array.dtype == np.int64:
        return array.flatten()
    with np.errstate(invalid="ignore"):  # NaN
        return array.astype(np.int64).reshape(-1)
