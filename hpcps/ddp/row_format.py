"""Names the fields of a row of numbers that each worker sends to all others."""

from __future__ import annotations

from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

__all__ = ["RowFormat", "Rows"]

Rows: TypeAlias = npt.NDArray[Any]
"""A structured array: ``rows["size"]`` has that field of every row."""


class RowFormat:
    """A row with one number for each of ``names``, and a vector for each of ``lengths``."""

    def __init__(self, *names: str, **lengths: int) -> None:
        self.width = len(names) + sum(lengths.values())
        self._lengths = lengths
        self._dtype = np.dtype([(name, "f8") for name in names] + [(name, "f8", (n,)) for name, n in lengths.items()])

    def pack(self, **fields: Any) -> list[float]:
        """Return a row. Missing fields, and the end of a short vector, are 0."""
        row = np.zeros(1, self._dtype)
        for name, value in fields.items():
            if name in self._lengths:
                row[name][0, : len(value)] = value
            else:
                row[name] = value
        return list(row.view(np.float64).tolist())

    def unpack(self, table: npt.NDArray[Any]) -> Rows:
        """Name the columns of a table of shape [rows, width]."""
        return np.ascontiguousarray(table, np.float64).view(self._dtype)[:, 0]
