"""Lets ``torch.optim.swa_utils.AveragedModel`` average the rows of tables, whose weights are only placeholders."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import replace

import numpy as np
import torch
from torch.optim.swa_utils import AveragedModel

from hpcps.checkpoint.keyed_rows import KeyedRows
from hpcps.core.patching import patch
from hpcps.embedding.state import TableState

__all__ = ["patch_averaged_model"]

_Update = Callable[[AveragedModel, torch.nn.Module], None]


def patch_averaged_model() -> None:
    """Give the tables real weights while ``update_parameters`` runs, so that any averaging function works."""
    patch(AveragedModel, "update_parameters", _with_rows)


def _with_rows(original: _Update) -> _Update:
    @functools.wraps(original)
    def update_parameters(average: AveragedModel, model: torch.nn.Module) -> None:
        pairs = list(zip(_tables_of(average), _tables_of(model), strict=True))
        placeholders = {table: table.weight for pair in pairs for table in pair}
        try:
            results = [_align(*pair) for pair in pairs]
            original(average, model)
        finally:
            for table, weight in placeholders.items():
                table._parameters["weight"] = weight
        for (own, _), rows in zip(pairs, results, strict=True):
            own.hold_rows(rows)

    return update_parameters


def _tables_of(model: torch.nn.Module) -> list[TableState]:
    return [module for module in model.modules() if isinstance(module, TableState)]


def _align(average: TableState, current: TableState) -> torch.Tensor | KeyedRows:
    """Give both tables weights with the same ids, and return the rows that share the memory of the average's weight.

    A row that neither has stored still has its initial values, which are also its average.
    """
    before, now = average.all_rows(), current.all_rows()
    keyed = [each for each in (before, now) if isinstance(each, KeyedRows)]
    ids = np.union1d(*(each.ids.numpy() for each in keyed)) if len(keyed) == 2 else np.arange(current.num_embeddings)
    values = average.select_rows(before, ids)
    average._parameters["weight"] = torch.nn.Parameter(values)
    current._parameters["weight"] = torch.nn.Parameter(current.select_rows(now, ids))
    return replace(keyed[1], ids=torch.from_numpy(ids), rows=values) if len(keyed) == 2 else values
