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
        lengths = dict.fromkeys(names) | lengths
        self._names = tuple(lengths)
        self._defaults: dict[str, Any] = {name: 0.0 if n is None else () for name, n in lengths.items()}
        self._vectors = [(at, name, n) for at, (name, n) in enumerate(lengths.items()) if n is not None][::-1]
        """Last first, so that expanding one does not shift the next."""
        self._dtype = np.dtype([(name, "f8", () if n is None else (n,)) for name, n in lengths.items()])
        self.width = self._dtype.itemsize // 8

    @staticmethod
    def of(fields: Fields) -> RowFormat:
        """Return the format with the order and the lengths of these fields."""
        return _cached_format(**{name: len(each) if isinstance(each, list) else None for name, each in fields.items()})

    def fits(self, fields: Mapping[str, Any]) -> bool:
        """Whether the fields have exactly this order and these lengths."""
        return tuple(fields) == self._names and all(len(fields[name]) == n for _, name, n in self._vectors)

    def pack(self, fields: Fields | None = None, /, **named: Any) -> list[float]:
        """Return a row. Missing fields, and the end of a short vector, are 0."""
        row = list({**self._defaults, **(fields or {}), **named}.values())
        if len(row) > len(self._names):
            raise ValueError(f"cannot pack unknown fields {sorted({*(fields or ()), *named} - {*self._names})}")
        for at, name, length in self._vectors:
            num_missing = length - len(row[at])
            if num_missing < 0:
                raise ValueError(f"cannot pack {len(row[at])} numbers into {name} of shape ({length},)")
            row[at : at + 1] = [*row[at], *[0.0] * num_missing] if num_missing else row[at]
        return row

    def unpack(self, table: npt.NDArray[Any]) -> Rows:
        """Name the columns of a table of shape [..., width]."""
        return np.ascontiguousarray(table, np.float64).view(self._dtype)[..., 0]


_cached_format = functools.lru_cache(RowFormat)
