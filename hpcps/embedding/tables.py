"""A job's embedding tables on one worker: pulls rows for the forward pass, and pushes their gradients.

`Tables` attaches to the dense step through `StepHooks`, and to checkpoints through `SnapshotHooks`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.optim.swa_utils import AveragedModel

from hpcps.checkpoint.keyed_rows import KeyedRows
from hpcps.core.host_memory import keep_freed_memory
from hpcps.core.patching import patch
from hpcps.embedding.client import Ids
from hpcps.embedding.contents import TableContents
from hpcps.embedding.gradients import RowGradients
from hpcps.embedding.specs import TrainedTable, check_settings
from hpcps.embedding.state import GradientSink, TableState
from hpcps.embedding.weight import TableWeight
from hpcps.engine.gradient.hooks import LoaderBatch
from hpcps.engine.step.steps import Steps
from hpcps.errors import ConfigError, DataError
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["Tables"]


_Update = Callable[[AveragedModel, torch.nn.Module], None]


class Tables(TableContents):
    """The tables of one worker."""

    def __init__(self, tables: Sequence[TrainedTable], steps: Steps, loop: TrainingLoop) -> None:
        super().__init__(tables, steps, loop)
        self._any_trained = self.needs_none_grads = any(table.is_trained for table in tables)
        self.gradients = RowGradients(steps.gradients, tables, self._rows)
        self._is_evaluated = False
        """The groups have merged for an evaluation, and have not stepped since."""
        for number, table in enumerate(tables):
            table.module.join(self, number, name=table.spec.name)
        if tables:
            patch_averaged_model()
            # A batch's rows, vectors and gradients are freed together, which shrinks the heap in every step.
            keep_freed_memory()

    # --- rows ------------------------------------------------------------------------------------------

    def has_optimizer(self, table: int) -> bool:
        """Return whether the job can train a table."""
        return self._tables[table].is_trained

    def gradient_sink(self, table: int, ids: Ids) -> GradientSink | None:
        """Return the function that takes the gradient of some rows during backward; None if they need none."""
        own = self._tables[table]
        if not (own.group and own.module.weight.requires_grad):
            return None
        if not own.is_trained:
            raise ConfigError(
                f"cannot train table {own.spec.name!r}: it was frozen when its optimizer was made; create the"
                " optimizer first, and freeze the table afterwards"
            )
        return partial(self.gradients.add, table, ids)

    # --- step hooks ------------------------------------------------------------------------------------

    def begin_batch(self, batch: LoaderBatch | None) -> None:
        if not self.is_over and (self._tables or (batch is not None and batch.ids)):
            self.lookups.begin_batch(batch)

    def check_grad_scaler(self) -> None:
        if self._any_trained:
            raise ConfigError(
                "cannot train embedding tables with a GradScaler, which sees no row gradients; use job.autocast() and"
                " job.backward(loss)"
            )

    def check_clip(self, optimizer_index: int) -> None:
        """Reject clipping with row gradients, which only the servers sum. Torch rejects sparse gradients too."""
        for table in self._of(optimizer_index).values():
            if table.is_trained:
                raise ConfigError(
                    f"cannot clip the gradient: rows of table {table.spec.name!r} are part of it, and only the servers"
                    " sum them; clip the other parameters with torch.nn.utils.clip_grad_norm_, or give the table's"
                    " weight to an optimizer of its own"
                )

    def check_step(self, optimizer_index: int) -> None:
        incomplete = self.gradients.incomplete
        steps = self._steps
        if incomplete and not incomplete.isdisjoint(steps.indices_of(steps.models[optimizer_index])):
            raise DataError(
                f"cannot make this step at rank {steps.worker.rank}: its gradient was added to that of the last step,"
                " whose part for embedding tables is gone; call optimizer.zero_grad() before backward"
            )
        super().check_step(optimizer_index)

    def check_new_group(self, params: Sequence[torch.Tensor]) -> None:
        if any(isinstance(param, TableWeight) for param in params):
            raise ConfigError(
                "cannot add a parameter group with an embedding table: the servers have already laid out the tables;"
                " add it before making the DistributedOptimizer, and freeze its weight after that"
            )

    def updates_part_of(self, optimizer_index: int) -> bool:
        return any(table.is_trained for table in self._of(optimizer_index).values())

    def push(self, optimizer_index: int, *, share_frac: float, num_steps: int) -> None:
        if not self._tables:
            return
        self.lookups.expire()
        own = self._of(optimizer_index)
        for table in own.values():
            check_settings(table.spec.name, table.module, table.group)
        groups = {id(table.group): table.group for table in self._tables}  # most tables share one group
        numbers = {key: _hyperparameters(group) for key, group in groups.items()}
        if self._is_evaluated:  # slower workers may still evaluate the rows, or save the model that they have judged
            self._is_evaluated = False
            self._loop.worker.flow.begin_collective("makes the first step after an evaluation")
            self._loop.client.wait_for_workers("the other workers to end their evaluation")
        self._rows.push(
            self.gradients.take(own, batch_frac=share_frac),
            share_frac=share_frac,
            num_steps=num_steps,
            options=[numbers[id(table.group)] for table in self._tables],
            renews=len(self._steps.models) == 1,  # other optimizers may push before the next batch
        )

    def before_evaluation(self) -> None:
        if self._any_trained:
            self.before_load()
            self._is_evaluated = True

    def end_step(self, fields: dict[str, float]) -> float:
        num_hits, self._rows.num_hits = self._rows.num_hits, 0
        num_rows, waited_s = self.lookups.end_step()
        if num_rows:
            fields.update(num_rows=num_rows, num_kept_rows=num_hits, rows_wait_s=waited_s)
        return waited_s

    def settle(self) -> None:
        if self._tables:
            self.lookups.cancel()
            self._rows.flush()

    def invalidate(self) -> None:
        self.lookups.expire()
        self._rows.invalidate()

    def after_refresh(self) -> None:
        """Migrate rows between servers, if the coordinator has asked for it."""
        if self._tables:
            self._rows.migrate()

    def close(self) -> None:
        self.is_over = True


def _hyperparameters(group: Mapping[str, Any]) -> dict[str, float]:
    """Return a parameter group's hyperparameters; tuples are numbered, so ``betas`` gives ``beta1`` and ``beta2``."""
    found: dict[str, float] = {}
    for name, value in group.items():
        if isinstance(value, tuple):
            found |= {f"{name.removesuffix('s')}{index}": float(each) for index, each in enumerate(value, 1)}
        elif isinstance(value, int | float | torch.Tensor) and not isinstance(value, bool):
            found[name] = float(value)
    return found


# Lets ``torch.optim.swa_utils.AveragedModel`` average the rows of tables, whose weights are only placeholders.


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
