"""Names the fields of a row of numbers that each worker sends to all others. All use the same format."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

__all__ = ["Fields", "RowFormat", "Rows"]

Fields: TypeAlias = Mapping[str, float | list[Any]]
"""One worker's numbers and lists of numbers."""
Rows: TypeAlias = npt.NDArray[Any]
"""A structured array: ``rows["size"]`` has that field of every row."""


class RowFormat:
    """A row with one number for each of ``names``, and a vector for each of ``lengths`` (a number for None)."""

    def __init__(self, *names: str, **lengths: int | None) -> None:
        self._lengths = lengths = dict.fromkeys(names) | lengths
        self._dtype = np.dtype([(name, "f8", () if n is None else (n,)) for name, n in lengths.items()])
        self.width = self._dtype.itemsize // 8

    @staticmethod
    def of(fields: Fields) -> RowFormat:
        """Return the format with the order and the lengths of these fields."""
        return _cached_format(**{name: len(each) if isinstance(each, list) else None for name, each in fields.items()})

    def pack(self, **fields: Any) -> list[float]:
        """Return a row, given all its fields."""
        row: list[float] = []
        for name, length in self._lengths.items():
            row.extend([fields[name]] if length is None else fields[name])
        assert len(row) == self.width
        return row

    def unpack(self, table: npt.NDArray[Any]) -> Rows:
        """Name the columns of a table of shape [..., width]."""
        return np.ascontiguousarray(table, np.float64).view(self._dtype)[..., 0]


_cached_format = functools.lru_cache(RowFormat)
