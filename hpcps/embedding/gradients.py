"""A worker's gradients of embedding rows, from the backward pass until an optimizer step pushes them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import numpy as np

from hpcps.embedding.client import Ids, RowClient
from hpcps.embedding.specs import TrainedTable
from hpcps.embedding.weight import is_gradient_cleared, mark_gradient
from hpcps.engine.gradient.group import GroupGradients
from hpcps.engine.gradient.hooks import GradientHooks
from hpcps.engine.gradient.values import has_values
from hpcps.worker.client import Array, RequestHandle

__all__ = ["RowGradients"]


class _Rows(NamedTuple):
    """The gradient of some rows: ``scale`` times what ``fetch`` returns, which may wait for a copy from the device.

    Once reduced, it is one member's part of a group's mean gradient. It then keeps the group's fraction of the global
    batch, because the member may push it in another group.
    """

    table: int
    ids: Ids
    fetch: Callable[[], Array]
    scale: float
    batch_frac: float = 0.0


class RowGradients(GradientHooks):
    """Row gradients of one step, weighted like the dense gradients.

    Args:
        dense: the dense gradients.
        tables: all tables of the job.
        client: pushes the gradients.

    Attributes:
        incomplete: dense parameters whose gradient was added to an applied one, whose row gradients are gone.
    """

    def __init__(self, dense: GroupGradients, tables: Sequence[TrainedTable], client: RowClient) -> None:
        self.incomplete: set[int] = set()
        self._dense = dense
        self._tables = tables
        self._client = client
        self._numbers = range(len(tables))
        self._rows: list[_Rows] = []
        self._carried: list[_Rows] = []
        """The rows of a reduced gradient that the script adds to."""
        self._marked: set[int] = set()
        """The tables whose weight has got a ``grad`` that stands for these rows, and that the script may clear."""

    def add(self, table: int, ids: Ids, fetch: Callable[[], Array]) -> None:
        """Add the gradient of some rows during backward; ``fetch`` returns it once it has reached the host."""
        self._dense.add_external(lambda scale: self._rows.append(_Rows(table, ids, fetch, scale)))

    def take(self, tables: Collection[int], *, batch_frac: float) -> dict[int, list[tuple[Ids, Array]]]:
        """Remove and return the ids and gradients of each lookup, by table. The members' sum is the group's mean.

        Args:
            tables: their numbers.
            batch_frac: the group's fraction of the global batch, by which the servers multiply them.
        """
        taken: dict[int, list[tuple[Ids, Array]]] = {}
        for each in self._take_reduced(tables):
            values = each.fetch()
            values *= np.float32(each.scale * (each.batch_frac / batch_frac if batch_frac else 1.0))
            taken.setdefault(each.table, []).append((each.ids, values))
        return taken

    def start_step(self, *, kept: bool, carries: bool) -> None:
        carried = self._take_reduced(self._numbers) if carries else []
        self._drop(self._numbers)
        self._carried = carried
        if not kept:
            self.incomplete = set()

    def start_reduce(self) -> list[RequestHandle]:
        return self._client.share_prefetches() if any(table.is_trained for table in self._tables) else []

    def after_reduce(self) -> None:
        for number, table in enumerate(self._tables):
            if table.is_trained and table.module.weight.requires_grad:
                mark_gradient(table.module.weight)
                self._marked.add(number)

    expose_local = after_reduce

    def keeps_local(self) -> bool:
        self._drop_cleared(self._numbers)
        return bool(self._marked)

    def withdraw_local(self) -> None:
        self._unmark(self._numbers)

    def has_unapplied(self) -> bool:
        self._drop_cleared(self._numbers)
        return bool(self._rows or self._carried)

    def save_unapplied(self) -> Callable[[], None]:
        carried = self._take_reduced(self._numbers)
        incomplete = self.incomplete

        def restore() -> None:
            self._carried = carried
            self.incomplete = incomplete
            self.after_reduce()

        return restore

    def add_to_applied(self) -> None:
        if any(table.is_trained for table in self._tables):
            self.incomplete = {at for at, param in enumerate(self._dense.reducer.params) if has_values([param])}

    def zero_grad(self, optimizer_index: int, params: Collection[int]) -> None:
        self._drop([number for number in self._numbers if self._tables[number].optimizer_index == optimizer_index])
        self.incomplete.difference_update(params)

    def is_finite(self) -> bool:
        return all(np.isfinite(each.fetch()).all() for each in self._rows)

    def discard(self) -> None:
        self._rows = []

    def _take_reduced(self, tables: Collection[int]) -> list[_Rows]:
        """Remove and return the gradients of some tables that the script has not cleared."""
        self._drop_cleared(tables)
        last = self._dense.state.last
        taken = [each for each in self._carried if each.table in tables]
        if last.total_weight > 0:
            taken += [
                _Rows(each.table, each.ids, each.fetch, each.scale / last.divisor, self._dense.share.base_frac)
                for each in self._rows
                if each.table in tables
            ]
        self._drop(tables)
        return taken

    def _drop_cleared(self, tables: Collection[int]) -> None:
        marked = self._marked.intersection(tables)
        if cleared := [number for number in marked if is_gradient_cleared(self._tables[number].module.weight)]:
            self._drop(cleared)

    def _drop(self, tables: Collection[int]) -> None:
        self._rows = [each for each in self._rows if each.table not in tables]
        self._carried = [each for each in self._carried if each.table not in tables]
        self._unmark(tables)

    def _unmark(self, tables: Collection[int]) -> None:
        for number in self._marked.intersection(tables):
            self._tables[number].module.weight.grad = None
        self._marked.difference_update(tables)
