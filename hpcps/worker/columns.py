"""Names the numbers that workers gather as rows. All workers give the same names and lengths, in the same order."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

__all__ = ["Columns", "Fields"]

Fields: TypeAlias = Mapping[str, float | list[Any]]
"""One worker's numbers and lists of numbers."""


class Columns:
    """This worker's fields as the row ``own``. Once ``rows`` has all workers' rows, a field's name selects its column.

    A column has the shape [workers] for a number, and [workers, length] for a list.
    """

    rows: NDArray[Any] = np.empty((0, 0))

    def __init__(self, fields: Fields) -> None:
        self.own: list[float] = []
        self._places: dict[str, int | slice] = {}
        for name, value in fields.items():
            first = len(self.own)
            if isinstance(value, list):
                self._places[name] = slice(first, first + len(value))
                self.own += value
            else:
                self._places[name] = first
                self.own.append(value)

    def __getitem__(self, name: str) -> NDArray[Any]:
        return self.rows[:, self._places[name]]
