"""Names the fields of a row of numbers that each worker sends to all others. All use the same format."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

__all__ = ["Fields", "RowFormat", "Rows", "flatten"]

Fields: TypeAlias = Mapping[str, float | list[Any]]
"""One worker's numbers and lists of numbers."""
Rows: TypeAlias = npt.NDArray[Any]
"""A structured array: ``rows["size"]`` has that field of every row."""


class RowFormat:
    """A row with one number for each of ``names``, and a vector for each of ``lengths`` (a number for None)."""

    def __init__(self, *names: str, **lengths: int | None) -> None:
        self._lengths = dict.fromkeys(names) | lengths
        self._dtype = np.dtype([(name, "f8", () if n is None else (n,)) for name, n in self._lengths.items()])
        self.width = self._dtype.itemsize // 8

    def pack(self, **fields: Any) -> list[float]:
        """Return a row. Missing fields, and the end of a short vector, are 0."""
        row = np.zeros(1, self._dtype)
        for name, value in fields.items():
            if self._lengths.get(name) is not None:
                row[name][0, : len(value)] = value
            else:
                row[name] = value
        return list(row.view(np.float64).tolist())

    def unpack(self, table: npt.NDArray[Any]) -> Rows:
        """Name the columns of a table of shape [..., width]."""
        return np.ascontiguousarray(table, np.float64).view(self._dtype)[..., 0]


def flatten(fields: Fields) -> tuple[list[float], RowFormat]:
    """Return a row, and the format that these fields imply."""
    row: list[float] = []
    lengths: dict[str, int | None] = dict.fromkeys(fields)
    for name, value in fields.items():
        if isinstance(value, list):
            lengths[name] = len(value)
            row += value
        else:
            row.append(value)
    return row, _cached_format(**lengths)


_cached_format = functools.lru_cache(RowFormat)
