"""The DDP models of one worker, and who reduces the gradients of each: the hpcps exchange, or DDP itself."""

from __future__ import annotations

import gc
import weakref

from torch.nn.parallel import DistributedDataParallel

from hpcps.core.events import PathEvent
from hpcps.ddp.notices import Notices
from hpcps.ddp.reduction import Reduction, choose_reduction
from hpcps.worker.context import WorkerContext

__all__ = ["ModelState", "Models"]


class ModelState:
    """The state of one DDP model.

    Attributes:
        params: those that DDP reduces, by name.
        reduction: None while DDP's own all-reduce is used.
        is_started: it has had a training forward pass.
        is_running: one is running now.
        awaits_backward: one has run since its last gradients.
        syncs: that backward pass ends with a reduction.
        is_exchanged: that reduction is the hpcps exchange.
        bypasses: the running forward pass was told not to prepare DDP's all-reduce.
    """

    def __init__(self, model: DistributedDataParallel) -> None:
        named = model.module.named_parameters()
        self.params = {name: each for name, each in named if each.requires_grad}
        for name in model.parameters_to_ignore:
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
        states: of the models that the script still holds.
    """

    def __init__(self, worker: WorkerContext, notices: Notices) -> None:
        self.states: weakref.WeakKeyDictionary[DistributedDataParallel, ModelState] = weakref.WeakKeyDictionary()
        self._worker = worker
        self._notices = notices
        self._exchanged: ModelState | None = None

    @property
    def exchange(self) -> Reduction | None:
        """The reduction of the model that uses the exchange."""
        return None if self._exchanged is None else self._exchanged.reduction

    def choose_reduction(self, model: DistributedDataParallel, *, needs_torch: str) -> None:
        """Choose how a model's gradients are reduced. Collective over the workers.

        Args:
            model: at its first training forward pass.
            needs_torch: why it must keep DDP's own all-reduce, or "".
        """
        state = self.states[model]
        worker = self._worker
        reason = needs_torch
        if worker.num_workers == 1 or not state.params:
            return
        if self._exchanged is not None and not (reason or self._release_exchange()):
            reason = "the exchange serves one DDP model at a time"
        if reason:
            worker.client.report(PathEvent(what="reduction", chosen="torch", reason=reason, optimizer_on="workers"))
        else:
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
