"""A job's embedding tables on one worker: pulls rows for the forward pass, and pushes their gradients.

`Tables` attaches to the dense step through `StepHooks`, and to checkpoints through `SnapshotHooks`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch

from hpcps.core.host_memory import keep_freed_memory
from hpcps.embedding.averaging import patch_averaged_model
from hpcps.embedding.batch_rows import UniqueIds
from hpcps.embedding.client import Ids
from hpcps.embedding.contents import TableContents
from hpcps.embedding.gradients import RowGradients
from hpcps.embedding.optimizers import state_dim
from hpcps.embedding.specs import TrainedTable, check_optimizer_state, check_settings
from hpcps.embedding.staging import RowStaging
from hpcps.embedding.weight import TableWeight
from hpcps.errors import ConfigError, DataError
from hpcps.torch.gradient.hooks import LoaderBatch
from hpcps.torch.intercept.autograd import uncompiled
from hpcps.torch.step.steps import Steps
from hpcps.worker.client import Array
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["Tables"]

logger = logging.getLogger(__name__)


class Tables(TableContents):
    """The tables of one worker."""

    def __init__(self, tables: Sequence[TrainedTable], steps: Steps, loop: TrainingLoop) -> None:
        super().__init__(tables, steps, loop)
        self._any_trained = self.needs_none_grads = any(table.is_trained for table in tables)
        self.gradients = RowGradients(steps.gradients, tables)
        self._stagings: dict[torch.device, RowStaging] = {}
        self._has_warned = False
        for number, table in enumerate(tables):
            table.module.join(self, number, name=table.spec.name)
        if tables:
            patch_averaged_model()
            # A batch's rows, vectors and gradients are freed together, which shrinks the heap in every step.
            keep_freed_memory()

    # --- rows ------------------------------------------------------------------------------------------

    def announce(self, ids: Mapping[int, Ids]) -> None:
        """Take the ids that the script is about to look up, by table."""
        self._lookups.announce(ids)

    def deduplicate(self, table: int, ids: Ids) -> UniqueIds:
        """Deduplicate the ids of a lookup."""
        return self._lookups.deduplicate(table, ids)

    def look_up(self, table: int, ids: Ids, *, exact: bool = False, stored_only: bool = False) -> Array:
        """Return the rows of sorted, distinct ids."""
        self._check_open(table)
        return self._lookups.rows(table, ids, exact=exact, stored_only=stored_only)

    def has_optimizer(self, table: int) -> bool:
        """Return whether the job can train a table."""
        return self._tables[table].is_trained

    def gradient_sink(self, table: int, ids: Ids) -> Callable[[Array], None] | None:
        """Return the function that takes the gradient of some rows during backward; None if they need none."""
        if not (torch.is_grad_enabled() and self._is_trained(table)):
            return None
        return lambda gradient: self.gradients.add(table, ids, lambda: gradient)

    def as_tensor(self, table: int, ids: Ids, found: Array, device: torch.device) -> torch.Tensor:
        """Return some rows on a device. If autograd is enabled, their gradients will be pushed."""
        rows = self.bring(torch.from_numpy(found), device)
        if torch.is_grad_enabled() and self._is_trained(table):
            rows.requires_grad_()
            take = partial(self._on_gradient, table, ids, self._staging(device))
            rows.register_post_accumulate_grad_hook(take)  # type: ignore[no-untyped-call]
        return rows

    def _is_trained(self, number: int) -> bool:
        table = self._tables[number]
        requires_grad = table.module.weight.requires_grad
        if requires_grad and table.group and not table.is_trained:
            raise ConfigError(
                f"cannot train table {table.spec.name!r}: it was frozen when its optimizer was made; create the"
                " optimizer first, and freeze the table afterwards"
            )
        return table.is_trained and requires_grad

    def bring(self, tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
        """Copy a host tensor to a device."""
        staging = self._staging(device)
        return staging.to_device(tensor) if staging is not None else tensor

    def _staging(self, device: torch.device) -> RowStaging | None:
        """Return the staging buffers of a device, or None for the CPU."""
        if device.type != "cpu" and device not in self._stagings:
            self._stagings[device] = RowStaging(device)
        return self._stagings.get(device)

    # --- step hooks ------------------------------------------------------------------------------------

    def begin_batch(self, batch: LoaderBatch | None) -> None:
        if not self.is_over and (self._tables or (batch is not None and batch.ids)):
            self._lookups.begin_batch(batch)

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

    def check_load(self, module: torch.nn.Module, state: Mapping[torch.Tensor, Mapping[str, Any]]) -> None:
        check_optimizer_state(module, state)

    def check_new_group(self, params: Sequence[torch.Tensor]) -> None:
        if any(isinstance(param, TableWeight) for param in params):
            raise ConfigError(
                "cannot add a parameter group with an embedding table: the servers have already laid out the tables;"
                " add it before making the DistributedOptimizer, and freeze its weight after that"
            )

    def updates_part_of(self, optimizer_index: int) -> bool:
        return any(table.is_trained for table in self._of(optimizer_index).values())

    def before_state_dict(self, optimizer_index: int) -> None:
        has_state = any(state_dim(table.spec) for table in self._of(optimizer_index).values())
        if has_state and not (self._has_warned or self.is_excluded):
            self._has_warned = True
            logger.warning(
                "the optimizer's state_dict lacks the state of embedding tables; --checkpoint-dir saves that too"
            )

    def push(self, optimizer_index: int, *, share_frac: float, num_steps: int) -> None:
        if not self._tables:
            return
        self._lookups.expire()
        own = self._of(optimizer_index)
        for table in own.values():
            check_settings(table.spec.name, table.module, table.group)
        given: dict[int, list[tuple[Ids, Array]]] = {}
        for number, ids, gradient in self.gradients.take(own, batch_frac=share_frac):
            given.setdefault(number, []).append((ids, gradient))
        groups = {id(table.group): table.group for table in self._tables}  # most tables share one group
        numbers = {key: _hyperparameters(group) for key, group in groups.items()}
        self._rows.push(
            {
                number: pairs[0]
                if len(pairs) == 1
                else (np.concatenate([ids for ids, _ in pairs]), np.concatenate([rows for _, rows in pairs]))
                for number, pairs in given.items()
            },
            share_frac=share_frac,
            num_steps=num_steps,
            options=[numbers[id(table.group)] for table in self._tables],
            renews=len(self._steps.models) == 1,  # other optimizers may push before the next batch
        )

    def end_step(self, fields: dict[str, float]) -> float:
        num_hits = self._rows.take_hits()
        num_rows, waited_s = self._lookups.end_step()
        if num_rows:
            fields.update(num_rows=num_rows, num_kept_rows=num_hits, rows_wait_s=waited_s)
        return waited_s

    def settle(self) -> None:
        if self._tables:
            self._lookups.cancel()
            self._rows.flush()

    def invalidate(self) -> None:
        self._lookups.expire()
        self._rows.invalidate()

    def after_refresh(self) -> None:
        """Migrate rows between servers, if the coordinator has asked for it."""
        if self._tables:
            self._rows.migrate()

    def close(self) -> None:
        self.is_over = True

    def _of(self, optimizer_index: int) -> dict[int, TrainedTable]:
        return {number: table for number, table in enumerate(self._tables) if table.optimizer_index == optimizer_index}

    @uncompiled
    def _on_gradient(self, table: int, ids: Ids, staging: RowStaging | None, rows: torch.Tensor) -> None:
        gradient = rows.grad
        rows.grad = None
        assert gradient is not None  # it was just accumulated
        self.gradients.add(table, ids, staging.to_host(gradient) if staging is not None else gradient.numpy)


def _hyperparameters(group: Mapping[str, Any]) -> dict[str, float]:
    """Return a parameter group's hyperparameters; tuples are numbered, so ``betas`` gives ``beta1`` and ``beta2``."""
    found: dict[str, float] = {}
    for name, value in group.items():
        if isinstance(value, tuple):
            found |= {f"{name.removesuffix('s')}{index}": float(each) for index, each in enumerate(value, 1)}
        elif isinstance(value, int | float | torch.Tensor) and not isinstance(value, bool):
            found[name] = float(value)
    return found
