"""The models of one worker, and who reduces the gradients of each: the hpcps exchange, or its own library."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Sequence
from typing import TypeAlias

import torch
from torch.nn.parallel import DistributedDataParallel

from hpcps.core.events import PathEvent
from hpcps.ddp.gradients.reduction import Reduction, choose_reduction
from hpcps.ddp.notices import Notices
from hpcps.torch.intercept.autograd import graph_nodes
from hpcps.torch.sharded.model import ShardedModel
from hpcps.torch.trace.nested import tensors_in
from hpcps.worker.context import WorkerContext

__all__ = ["Model", "ModelState", "Models", "mark_sharded_outputs", "objection"]

Model: TypeAlias = DistributedDataParallel | ShardedModel

_SHARDED_OUTPUT = "hpcps.sharded_output"
"""A key in the metadata of an autograd node."""


def objection(model: Model, num_workers: int) -> str:
    """Return why a model needs equal batches, or ""."""
    if isinstance(model, ShardedModel):
        return model.objection(num_workers)
    has_all = model.process_group.size() == num_workers
    return "" if has_all else "the process group of a DDP model does not have all workers"


def mark_sharded_outputs(outputs: object) -> None:
    """Let `Models.awaiting` recognize a loss that is computed from these outputs of a sharded model."""
    for tensor in tensors_in(outputs):
        if tensor.grad_fn is not None:
            tensor.grad_fn.metadata[_SHARDED_OUTPUT] = True  # type: ignore[index]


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
        bypasses: the running forward pass was told not to prepare DDP's all-reduce.
    """

    def __init__(self, model: Model) -> None:
        named = model.module.named_parameters()
        self.params = {name: each for name, each in named if each.requires_grad}
        for name in getattr(model, "parameters_to_ignore", ()):
            self.params.pop(name, None)
        self.reduction: Reduction | None = None
        self.is_started = False
        self.is_running = False
        self.awaits_backward = False
        self.syncs = False
        self.is_exchanged = False
        self.bypasses = False


class Models:
    """The models of one worker. The exchange serves one of them at a time.

    Attributes:
        states: the states of the models that the script still holds.
    """

    def __init__(self, worker: WorkerContext, notices: Notices) -> None:
        self.states: weakref.WeakKeyDictionary[Model, ModelState] = weakref.WeakKeyDictionary()
        self._worker = worker
        self._notices = notices
        self._exchanged: ModelState | None = None

    @property
    def exchange(self) -> Reduction | None:
        """The reduction of the model that uses the exchange."""
        return None if self._exchanged is None else self._exchanged.reduction

    @property
    def has_sharded(self) -> bool:
        """Whether a model runs collectives in every pass, so that all workers need the same number of batches."""
        return any(isinstance(model, ShardedModel) for model in self.states)

    def awaiting(self, losses: Sequence[torch.Tensor]) -> list[ModelState]:
        """Return the models that may get gradients to reduce from a backward pass that begins now.

        DDP reduces once after a forward pass. A sharded model reduces in every backward pass that reaches it.
        """
        sharded = []
        for model, state in self.states.items():
            if isinstance(model, ShardedModel) and state.is_started:
                state.syncs = model.syncs  # the script may choose that after the forward pass
                sharded.append(state)
        found = [state for state in self.states.values() if state.awaits_backward or state.is_running]
        return sharded if sharded and not found and _reaches_sharded(losses) else found

    def choose_reduction(self, model: Model, *, needs_torch: str) -> None:
        """Choose how a model's gradients are reduced. Collective over the workers.

        Args:
            model: the model, at its first training forward pass.
            needs_torch: why it must keep its own reduction, or "".
        """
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
            self._notices.warn(f"--compression has no effect on {type(model.module).__name__}: torch reduces it")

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


def _reaches_sharded(losses: Sequence[torch.Tensor]) -> bool:
    return any(_SHARDED_OUTPUT in node.metadata for node in graph_nodes(loss.grad_fn for loss in losses))
