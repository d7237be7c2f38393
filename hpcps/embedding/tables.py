"""A job's embedding tables on one worker: pulls rows for the forward pass, and pushes their gradients.

`Tables` attaches to the dense step through `StepHooks`, and to checkpoints through `SnapshotHooks`.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch

from hpcps import kernels
from hpcps.embedding.client import Ids
from hpcps.embedding.contents import TableContents
from hpcps.embedding.gradients import RowGradients
from hpcps.embedding.modules import ServerTable
from hpcps.embedding.optimizers import state_dim
from hpcps.embedding.specs import TrainedTable, check_optimizer_state, check_settings
from hpcps.embedding.staging import RowStaging
from hpcps.errors import ConfigError, DataError
from hpcps.torch.intercept.autograd import uncompiled
from hpcps.torch.step.steps import Steps
from hpcps.worker.client import Array
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["Tables"]

_NO_IDS: Ids = np.empty(0, np.int64)


@dataclass(slots=True, eq=False)
class _Prefetch:
    """A prefetch request: by table, the requested ids and, once they are taken, the rows."""

    ids: dict[int, Ids]
    batches: dict[int, tuple[torch.Tensor, torch.Tensor, torch.Tensor]]
    """The batch's ids, the unique ids, and the inverse indices."""
    request: int
    rows: dict[int, Array] | None = None


class Tables(TableContents):
    """The tables of one worker.

    Args:
        tables: all tables of the job.
        steps: the dense step.
        loop: this worker's training loop.

    Attributes:
        gradients: the gradients of the rows.
    """

    def __init__(self, tables: Sequence[TrainedTable], steps: Steps, loop: TrainingLoop) -> None:
        super().__init__(tables, steps, loop)
        self._any_trained = self.needs_none_grads = any(table.is_trained for table in tables)
        self.gradients = RowGradients(
            steps.gradients,
            tables,
            self._rows.share_needed_rows if self._any_trained else None,
        )
        self._num_rows, self._waited_s = 0, 0.0
        """Unique rows per lookup, summed over the current step, and the time spent waiting for them."""
        self._stagings: dict[torch.device, RowStaging] = {}
        self._prefetches: list[_Prefetch] = []
        """Prefetch requests for the next batches, oldest first."""
        for number, table in enumerate(tables):
            table.module.join(self, number, name=table.spec.name)

    # --- rows ------------------------------------------------------------------------------------------

    def prefetch(self, keys: Mapping[ServerTable, torch.Tensor]) -> None:
        """Request the rows that the next batch will look up."""
        if self._prefetches:
            self._drop_prefetched(before=self._prefetches[-1])  # earlier batches are done
        numbers = {table.module: number for number, table in enumerate(self._tables)}
        wanted: dict[int, Ids] = {}
        batches = {}
        for table, each in keys.items():
            if table not in numbers:
                raise ConfigError(
                    f"cannot prefetch rows: {table!r} is no embedding table of the job; the loader's rows= must name"
                    " tables of the model"
                )
            batch = torch.as_tensor(each).detach().to("cpu", torch.int64, copy=True)  # the script may modify its tensor
            unique, inverse = _unique(batch)
            batches[numbers[table]] = batch, unique, inverse
            some = unique.numpy()
            is_valid = (some >= 0) & (some <= table.num_embeddings - 1)  # the script may still correct the other ids
            wanted[numbers[table]] = some[is_valid]
        self._prefetches.append(_Prefetch(wanted, batches, self._rows.request(wanted, early=True)))

    def sort_out(self, table: int, ids: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Return a batch's sorted unique ids and the inverse indices, reusing those of a prefetched batch."""
        for prefetch in self._prefetches:
            if table in prefetch.batches and torch.equal(prefetch.batches[table][0], ids):
                return prefetch.batches[table][1:]
        return _unique(ids)

    def look_up(self, table: int, ids: torch.Tensor, device: torch.device, *, exact: bool = False) -> torch.Tensor:
        """Return the rows of unique ids. If autograd is enabled, their gradients will be pushed."""
        if self.is_over:
            raise ConfigError(
                "cannot look up rows of embedding tables: the job is over, and its servers have shut down; do so inside"
                " 'with hpcps.init()'"
            )
        wanted: Ids = ids.numpy()
        began_s = time.monotonic()
        self._metrics.pause()
        if not wanted.size:
            found = np.empty((0, self._tables[table].spec.dim), np.float32)
        else:
            found = self._rows.look_up({table: wanted}, exact=True)[table] if exact else self._find(table, wanted)
        self._metrics.resume()
        self._waited_s += time.monotonic() - began_s
        self._num_rows += wanted.size
        rows = self.bring(torch.from_numpy(found), device)
        staging = self._staging(device)
        if torch.is_grad_enabled() and self._is_trained(table):
            rows.requires_grad_()
            take = partial(self._on_gradient, table, wanted, staging)
            rows.register_post_accumulate_grad_hook(take)  # type: ignore[no-untyped-call]
        return rows

    def _is_trained(self, number: int) -> bool:
        table = self._tables[number]
        if table.module.weight.requires_grad and table.group and not table.is_trained:
            raise ConfigError(
                f"cannot train table {table.spec.name!r}: it was frozen when its optimizer was made; let its weight"
                " require a gradient before, and freeze it after that"
            )
        return table.is_trained and table.module.weight.requires_grad

    def bring(self, tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
        """Copy a host tensor to a device."""
        staging = self._staging(device)
        return staging.to_device(tensor) if staging is not None else tensor

    def _staging(self, device: torch.device) -> RowStaging | None:
        """Return the staging buffers of a device, or None for the CPU."""
        if device.type != "cpu" and device not in self._stagings:
            self._stagings[device] = RowStaging(device)
        return self._stagings.get(device)

    def _find(self, table: int, wanted: Ids) -> Array:
        for prefetch in self._prefetches:
            known = prefetch.ids.get(table, _NO_IDS)
            is_all = np.array_equal(known, wanted)
            inverse = _NO_IDS if is_all else np.searchsorted(known, wanted)  # both are sorted
            if is_all or (inverse[-1] < known.size and np.array_equal(known[inverse], wanted)):
                self._drop_prefetched(before=prefetch)
                if prefetch.rows is None:
                    prefetch.rows = self._rows.wait(prefetch.request)
                rows: Array = prefetch.rows[table]
                return rows if is_all else rows[inverse]
        return self._rows.look_up({table: wanted})[table]

    def _drop_prefetched(self, *, before: _Prefetch | None = None) -> None:
        """Drop all prefetch requests, or those before one."""
        while self._prefetches and self._prefetches[0] is not before:
            prefetch = self._prefetches.pop(0)
            if prefetch.rows is None:
                self._rows.wait(prefetch.request)

    # --- step hooks ------------------------------------------------------------------------------------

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

    def check_load(self, module: torch.nn.Module, state: Mapping[torch.Tensor, Mapping[str, Any]]) -> None:
        check_optimizer_state(module, state)

    def before_state_dict(self, optimizer_index: int) -> None:
        if any(state_dim(table.spec) for table in self._of(optimizer_index).values()):
            self.warn("the optimizer's state_dict lacks the state of embedding tables; --checkpoint-dir saves that too")

    def push(self, optimizer_index: int, *, share_frac: float, num_steps: int) -> None:
        if not self._tables:
            return
        self._prefetches = [each for each in self._prefetches if each.rows is None]  # taken rows predate this step
        own = self._of(optimizer_index)
        for table in own.values():
            check_settings(table.spec.name, table.module, table.group)
        given: dict[int, list[tuple[Ids, Array]]] = {}
        for number, ids, gradient in self.gradients.take(own, batch_frac=share_frac):
            given.setdefault(number, []).append((ids, gradient))
        self._rows.push(
            {
                number: pairs[0]
                if len(pairs) == 1
                else (np.concatenate([ids for ids, _ in pairs]), np.concatenate([rows for _, rows in pairs]))
                for number, pairs in given.items()
            },
            share_frac=share_frac,
            num_steps=num_steps,
            options=[_hyperparameters(table.group) for table in self._tables],
            renews=len(self._steps.models) == 1,  # other optimizers may push before the next batch
        )

    def end_step(self, fields: dict[str, float]) -> float:
        num_hits = self._rows.take_hits()
        waited_s = self._waited_s
        if self._num_rows:
            fields.update(num_rows=self._num_rows, num_kept_rows=num_hits, rows_wait_s=waited_s)
        self._num_rows = 0
        self._waited_s = 0.0
        return waited_s

    def settle(self) -> None:
        if self._tables:
            self._drop_prefetched()
            self._rows.flush()

    def invalidate(self) -> None:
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


def _unique(ids: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Compute ``torch.unique`` with the inverse, but without sorting all ids when few are distinct."""
    unique = np.empty(ids.numel(), np.int64)
    inverse = np.empty(ids.numel(), np.int64)
    num_unique = kernels.unique_ids(ids.numpy().ravel(), unique, inverse)
    return torch.from_numpy(unique[:num_unique]), torch.from_numpy(inverse).view(ids.shape)


def _hyperparameters(group: Mapping[str, Any]) -> dict[str, float]:
    """Return a parameter group's hyperparameters; tuples are numbered, so ``betas`` gives ``beta1`` and ``beta2``."""
    found: dict[str, float] = {}
    for name, value in group.items():
        if isinstance(value, tuple):
            found |= {f"{name.removesuffix('s')}{index}": float(each) for index, each in enumerate(value, 1)}
        elif isinstance(value, int | float | torch.Tensor) and not isinstance(value, bool):
            found[name] = float(value)
    return found
