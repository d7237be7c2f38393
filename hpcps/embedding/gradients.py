"""The gradients of embedding rows in one step of one worker, until an optimizer's step takes them."""

from __future__ import annotations

from collections.abc import Callable, Collection

import numpy as np

from hpcps.embedding.client import Ids
from hpcps.embedding.staging import RowGradient
from hpcps.worker.client import Array, RequestHandle

__all__ = ["RowGradients"]


class RowGradients:
    """Rows by table, weighted as all other gradients.

    Attributes:
        is_used: there are tables that are trained.
        beside_sums: begins what the members tell each other of rows at the end of each gradient.
        lacking: parameters whose gradient was added to that of the last step, whose rows are gone.
    """

    def __init__(self) -> None:
        self.is_used = False
        self.beside_sums: Callable[[], list[RequestHandle]] = list
        self.lacking: set[int] = set()
        self._rows: list[RowGradient] = []
        self._earlier: list[tuple[int, Ids, Array]] = []
        """Those of a summed gradient that the script adds to, as means."""

    def use(self, beside_sums: Callable[[], list[RequestHandle]]) -> None:
        """Tables are trained."""
        self.is_used, self.beside_sums = True, beside_sums

    def add(self, gradient: RowGradient) -> None:
        """Some rows have a gradient."""
        self._rows.append(gradient)

    def is_finite(self) -> bool:
        """Whether all of this backward's are."""
        return all(np.isfinite(each.values).all() for each in self._rows)

    def discard(self) -> None:
        """Those of this backward have weight 0."""
        self._rows = []

    def forget(self, tables: Collection[int], params: Collection[int]) -> None:
        """The script cleared the gradients of some tables and parameters."""
        self._rows = [each for each in self._rows if each.table not in tables]
        self._earlier = [each for each in self._earlier if each[0] not in tables]
        self.lacking.difference_update(params)

    def take(self, tables: Collection[int] | None, *, divisor: float) -> list[tuple[int, Ids, Array]]:
        """Those of some tables or of all; the members' add up to the group's mean. A divisor of 0: this sum is void."""
        rows = [each for each in self._rows if tables is None or each.table in tables] if divisor else []
        earlier = [each for each in self._earlier if tables is None or each[0] in tables]
        self._rows = [each for each in self._rows if tables is not None and each.table not in tables]
        self._earlier = [each for each in self._earlier if tables is not None and each[0] not in tables]
        factor = np.float32(1 / (divisor or 1))
        return earlier + [(each.table, each.ids, each.values * factor if factor != 1 else each.values) for each in rows]

    def reset(self, earlier: list[tuple[int, Ids, Array]], *, lacking: set[int]) -> None:
        """A step begins, with rows and parameters of the one before that the script kept."""
        self._rows, self._earlier, self.lacking = [], earlier, lacking
