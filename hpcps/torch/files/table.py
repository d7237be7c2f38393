"""Decoded samples in columns. Every operation works on whole arrays."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

import numpy as np
import torch

from hpcps.kernels.columns import gather_runs
from hpcps.kernels.reference.columns import Array
from hpcps.torch.files.columns import Jagged

__all__ = ["Array", "Lists", "Table", "concat", "gather", "num_rows", "select", "to_tensors"]


@dataclass(frozen=True, slots=True)
class Lists:
    """A sequence per sample; ``bounds`` starts at 0 and has one more element than there are samples."""

    values: Array
    bounds: Array

    @classmethod
    def of_lengths(cls, values: Array, lengths: Array) -> Lists:
        """Split values into consecutive sequences."""
        return cls(values, _bounds_of(lengths))

    def __len__(self) -> int:
        return len(self.bounds) - 1

    def __getitem__(self, rows: slice) -> Lists:
        start, stop, _ = rows.indices(len(self))
        bounds = self.bounds[start : stop + 1]
        return Lists(self.values[bounds[0] : bounds[-1]], bounds - bounds[0])

    @property
    def lengths(self) -> Array:
        """The items of each sequence."""
        return self.bounds[1:] - self.bounds[:-1]


Table: TypeAlias = dict[str, Array | Lists]


def num_rows(table: Table) -> int:
    """Return the number of samples."""
    return len(next(iter(table.values())))


def select(table: Table, rows: slice | Array) -> Table:
    """Return a view of a range of samples, or a copy of those with some indices."""
    if isinstance(rows, slice):
        return {key: each[rows] for key, each in table.items()}
    return gather([table], [rows])


def gather(tables: Sequence[Table], rows: Sequence[Array]) -> Table:
    """Copy the samples with some indices from each of several tables."""
    counts = np.array([len(each) for each in rows])
    indices = np.concatenate(rows)
    return {key: _gather([table[key] for table in tables], counts, indices) for key in tables[0]}


def concat(tables: Sequence[Table]) -> Table:
    """Copy the samples of several tables into one."""
    return {key: _join([table[key] for table in tables]) for key in tables[0]}


def to_tensors(table: Table) -> dict[str, Any]:
    """Return a batch that shares the table's memory."""
    return {
        key: Jagged(*map(torch.from_numpy, (each.values, each.bounds[:-1], each.lengths)))
        if isinstance(each, Lists)
        else torch.from_numpy(each)
        for key, each in table.items()
    }


def _gather(parts: Sequence[Any], counts: Array, rows: Array) -> Array | Lists:
    if not isinstance(parts[0], Lists):
        return gather_runs(parts, counts, rows)
    bounds = gather_runs([each.bounds for each in parts], counts, rows, np.full(len(rows), 2))
    starts = bounds[::2].copy()
    lengths = bounds[1::2] - starts
    return Lists.of_lengths(gather_runs([each.values for each in parts], counts, starts, lengths), lengths)


def _join(parts: Sequence[Any]) -> Array | Lists:
    if not isinstance(parts[0], Lists):
        return np.concatenate(parts)
    values = np.concatenate([each.values for each in parts])
    return Lists.of_lengths(values, np.concatenate([each.lengths for each in parts]))


def _bounds_of(lengths: Array) -> Array:
    bounds = np.zeros(len(lengths) + 1, np.int64)
    np.cumsum(lengths, out=bounds[1:])
    return bounds
