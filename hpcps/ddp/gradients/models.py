"""The models of one worker, and who reduces the gradients of each: the hpcps exchange, or its own library."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable
from typing import TypeAlias

import torch
from torch.nn.parallel import DistributedDataParallel

from hpcps.core.events import PathEvent
from hpcps.ddp.gradients.reduction import Reduction, choose_reduction
from hpcps.ddp.rows.offload import ModelRows
from hpcps.ddp.rows.served import Candidate
from hpcps.engine.sharded.model import ShardedModel
from hpcps.worker.context import WorkerContext

__all__ = ["Model", "ModelState", "Models", "objection"]

Model: TypeAlias = DistributedDataParallel | ShardedModel

_SUMMING_HOOKS = ("default_hooks", "powerSGD_hook")
"""Modules of torch whose communication hooks average the gradients."""


def objection(model: Model, num_workers: int) -> str:
    """Return why a model cannot be balanced, or ""."""
    if isinstance(model, ShardedModel):
        return model.objection(num_workers)
    has_all = model.process_group.size() == num_workers
    return "" if has_all else "the process group of a DDP model does not have all workers"


class ModelState:
    """The state of one model.

    Attributes:
        params: the parameters that are reduced, by name.
        reduction: None while the library's own is used.
        is_started: it has had a training forward pass.
        is_running: one is running now.
        awaits_backward: one has run since its last gradients.
        syncs: that backward pass ends with a reduction.
        is_exchanged: that reduction is the hpcps exchange.
        has_touched_gradient: the script has changed or used one before its reduction; reading it may wait for a GPU.
        bypasses: the running forward pass was told not to prepare DDP's all-reduce.
    """

    def __init__(self, model: Model) -> None:
        named = model.module.named_parameters()
        self.params = {name: each for name, each in named if each.requires_grad}
        for name in getattr(model, "parameters_to_ignore", ()):
            self.params.pop(name, None)
        self.reduction: Reduction | None = None
        self._rows: Callable[[], ModelRows | None] = lambda: None
        self.is_started = False
        self.is_running = False
        self.awaits_backward = False
        self.syncs = False
        self.is_exchanged = False
        self.bypasses = False
        self.has_touched_gradient: bool | torch.Tensor = False
        self._partial: tuple[tuple[list[int], list[int]], torch.Tensor | None] | None = None

    @property
    def rows(self) -> ModelRows | None:
        """Its modules, once it has had a training forward pass."""
        return self._rows()

    def set_rows(self, model: Model, rows: ModelRows) -> None:
        """A sharded model is held by its modules, so it would never be freed if its state held those."""
        if isinstance(model, ShardedModel):
            model.rows = rows
            self._rows = weakref.ref(rows)
        else:
            self._rows = lambda: rows

    def note_gradient(self, *, is_partial: bool, by_value: bool) -> None:
        """Run after a backward pass, whose gradient ``is_partial`` if it is to be reduced in a later one.

        A version shows a clipping before it has any effect. A write through ``.data`` shows only ``by_value``.
        """
        self._partial = (self._versions(), self._norms() if by_value else None) if is_partial else None

    def compare_gradient(self) -> None:
        """Run before the next forward pass. The script may have discarded the gradient, but not changed or used it."""
        if self._partial is None:
            return
        (of_params, of_gradients), norms = self._partial
        self._partial = None
        now = self._versions()
        if now[0] != of_params or now[1] not in (of_gradients, []):
            self.has_touched_gradient = True
        elif norms is not None and now[1]:
            self.has_touched_gradient = (self._norms() != norms).any() | self.has_touched_gradient

    def _versions(self) -> tuple[list[int], list[int]]:
        params = self.params.values()
        return [each._version for each in params], [each.grad._version for each in params if each.grad is not None]

    def _norms(self) -> torch.Tensor:
        dense = [each.grad for each in self.params.values() if each.grad is not None and not each.grad.is_sparse]
        norms = torch._foreach_norm(dense or [torch.zeros(1)])
        return torch.stack([each.to(norms[0].device, torch.float32) for each in norms]).nan_to_num()


class Models:
    """The models of one worker. The exchange serves one of them at a time.

    Attributes:
        states: the states of the models that the script still holds.
    """

    def __init__(self, worker: WorkerContext) -> None:
        self.states: weakref.WeakKeyDictionary[Model, ModelState] = weakref.WeakKeyDictionary()
        self._worker = worker
        self._exchanged: ModelState | None = None
        self._num_started = 0

    @property
    def exchange(self) -> Reduction | None:
        """The reduction of the model that uses the exchange."""
        return None if self._exchanged is None else self._exchanged.reduction

    @property
    def has_sharded(self) -> bool:
        """Whether a model runs collectives in every pass, so that all workers need the same number of batches."""
        return any(isinstance(model, ShardedModel) for model in self.states)

    def add(self, model: Model) -> ModelState:
        """Begin to watch a model."""
        return self.states.setdefault(model, ModelState(model))

    def rows(self) -> list[ModelRows]:
        """Return the modules of the models that train."""
        return [state.rows for state in self.states.values() if state.rows is not None]

    def awaiting(self) -> list[ModelState]:
        """Return the models that may get gradients to reduce from a backward pass that begins now."""
        for model, state in self.states.items():
            if isinstance(model, ShardedModel) and state.awaits_backward:
                state.syncs = model.syncs  # the script may choose that after the forward pass
        return [state for state in self.states.values() if state.awaits_backward or state.is_running]

    def start(self, model: Model, *, needs_torch: str) -> str:
        """Run at a model's first training forward pass. Collective over the workers.

        Args:
            model: the model.
            needs_torch: why it must keep its own reduction, or "".

        Returns: the name of its communication hook, unless that is known to average.
        """
        state = self.states[model]
        shards_params = isinstance(model, ShardedModel) and model.shards_params
        reduced = None if shards_params else frozenset(map(id, state.params.values()))
        group = getattr(model, "process_group", torch.distributed.group.WORLD)
        root = Candidate(self._num_started, "", model.module, model.device, group, reduced)
        state.set_rows(model, ModelRows(root, is_lasting=shards_params))
        self._num_started += 1
        self._choose_reduction(model, needs_torch)
        hooks = [getattr(hook, "func", hook) for hook, _ in getattr(model, "_comm_hooks", ())]
        return next(
            (repr(getattr(each, "__name__", each)) for each in hooks if not each.__module__.endswith(_SUMMING_HOOKS)),
            "",
        )

    def _choose_reduction(self, model: Model, needs_torch: str) -> None:
        state = self.states[model]
        worker = self._worker
        reason = needs_torch
        if worker.num_workers == 1 or not state.params:
            return
        if self._exchanged is not None and not (reason or self._release_exchange()):
            reason = "hpcps reduces the gradients of one DDP model at a time"
        if reason:
            worker.client.report(PathEvent(what="reduction", chosen="torch", reason=reason, optimizer_on="workers"))
        else:
            assert isinstance(model, DistributedDataParallel)
            state.reduction = choose_reduction(worker.client, model, state.params)
            self._exchanged = state if state.reduction is not None else None
        if state.reduction is None and worker.config.compression.may_be_lossy():
            self._worker.notices.warn(f"--compression has no effect on {type(model.module).__name__}: torch reduces it")

    def close(self) -> None:
        """Release the exchange."""
        if self.exchange is not None:
            self.exchange.close()
        self._exchanged = None

    def _release_exchange(self) -> bool:
        """Free the exchange if the script has dropped the model that used it. Collective over the workers."""
        gc.collect()
        is_alive = any(state is self._exchanged for state in self.states.values())
        if self._worker.client.gather([is_alive], "the other workers' next model").any():
            return False
        self.close()
        return True
