"""Names the numbers that workers gather as rows. All workers give the same names and lengths, in the same order."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeAlias

from numpy.typing import NDArray

__all__ = ["Columns", "Fields", "to_columns", "to_row"]

Fields: TypeAlias = Mapping[str, float | list[Any]]
"""One worker's numbers and lists of numbers."""
Columns: TypeAlias = Mapping[str, NDArray[Any]]
"""All workers' `Fields`: shape [workers] for a number, and [workers, length] for a list."""


def to_row(fields: Fields) -> list[float]:
    """Flatten the fields."""
    return [each for value in fields.values() for each in (value if isinstance(value, list) else (value,))]


def to_columns(fields: Fields, rows: NDArray[Any]) -> Columns:
    """Return views of the workers' rows, each of which is `to_row` of fields like these."""
    columns = {}
    first = 0
    for name, value in fields.items():
        stop = first + (len(value) if isinstance(value, list) else 1)
        columns[name] = rows[:, first:stop] if isinstance(value, list) else rows[:, first]
        first = stop
    return columns
