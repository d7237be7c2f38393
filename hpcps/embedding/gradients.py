"""A worker's gradients of embedding rows, from the backward pass until an optimizer step pushes them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

import numpy as np

from hpcps.embedding.client import Ids
from hpcps.embedding.staging import RowGradient
from hpcps.torch.gradient.group import GroupGradients
from hpcps.torch.gradient.hooks import GradientHooks
from hpcps.worker.client import Array, RequestHandle

__all__ = ["RowGradients"]


class RowGradients(GradientHooks):
    """Row gradients of one step, weighted like the dense gradients.

    Args:
        dense: the dense gradients.
        optimizer_indices: the optimizer of each table.
        exchange_ids: starts the members' exchange of row ids after each backward pass; None if no table is trained.

    Attributes:
        incomplete: dense parameters whose gradient was added to an applied one, whose row gradients are gone.
    """

    def __init__(
        self,
        dense: GroupGradients,
        optimizer_indices: Sequence[int],
        exchange_ids: Callable[[], list[RequestHandle]] | None,
    ) -> None:
        self.incomplete: set[int] = set()
        self._dense = dense
        self._optimizer_indices = optimizer_indices
        self._exchange_ids = exchange_ids
        self._rows: list[RowGradient] = []
        self._carried: list[tuple[int, Ids, Array]] = []
        """The rows of a reduced gradient that the script adds to, already divided."""

    def add(self, table: int, ids: Ids, fetch: Callable[[], Array]) -> None:
        """Add the gradient of some rows during backward; ``fetch`` returns it once it has reached the host."""
        self._dense.add_external(lambda scale: self._rows.append(RowGradient(table, ids, fetch, scale)))

    def take(self, tables: Collection[int] | None) -> list[tuple[int, Ids, Array]]:
        """Remove and return the gradients of some tables, or of all. Their sum over the members is the group's mean."""
        last = self._dense.state.last
        divisor = last.divisor if last.total_weight > 0 else 0.0
        rows = [each for each in self._rows if tables is None or each.table in tables] if divisor else []
        carried = [each for each in self._carried if tables is None or each[0] in tables]
        self._rows = [each for each in self._rows if tables is not None and each.table not in tables]
        self._carried = [each for each in self._carried if tables is not None and each[0] not in tables]
        factor = np.float32(1 / (divisor or 1))
        return carried + [(each.table, each.ids, each.values * factor if factor != 1 else each.values) for each in rows]

    def start_step(self, *, kept: bool, carries: bool) -> None:
        self._carried = self.take(None) if carries else []
        self._rows = []
        if not kept:
            self.incomplete = set()

    def clear_reduced(self, table: int) -> None:
        """Drop a table's rows of a reduced gradient: the script has cleared the ``grad`` of its weight."""
        if self._dense.state.is_reduced or self._dense.is_restored:
            self._rows = [each for each in self._rows if each.table != table]
            self._carried = [each for each in self._carried if each[0] != table]

    def has_unapplied(self) -> bool:
        return bool(self._rows or self._carried)

    def save_unapplied(self) -> Callable[[], None]:
        carried = self.take(None)
        incomplete = self.incomplete

        def restore() -> None:
            self._carried = carried
            self.incomplete = incomplete

        return restore

    def add_to_applied(self, params: Collection[int]) -> None:
        if self._exchange_ids is not None:
            dense = self._dense.reducer.params
            self.incomplete = {index for index in params if dense[index].grad.any()}  # type: ignore[union-attr]

    def zero_grad(self, optimizer_index: int, params: Collection[int]) -> None:
        self._rows = [each for each in self._rows if self._optimizer_indices[each.table] != optimizer_index]
        self._carried = [each for each in self._carried if self._optimizer_indices[each[0]] != optimizer_index]
        self.incomplete.difference_update(params)

    def is_finite(self) -> bool:
        return all(np.isfinite(each.values).all() for each in self._rows)

    def discard(self) -> None:
        self._rows = []

    def start_reduce(self) -> Sequence[RequestHandle]:
        return self._exchange_ids() if self._exchange_ids is not None else ()
