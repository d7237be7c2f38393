"""Whole micro-batches for the ``Trainer`` of transformers and its subclasses.

Its loop stays as it is, so its loader, counters and checkpoints are torchrun's. Only the calls of ``training_step`` are
deferred: the last one of a step runs the calls assigned to this worker. What a micro-batch logs then returns to the
worker that has drawn it.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from hpcps.core import patching
from hpcps.ddp.micro import known
from hpcps.ddp.micro.accelerate_loop import needs_equal_counts
from hpcps.ddp.micro.steps import WholeSteps, ddp_of, with_last
from hpcps.ddp.micro.trl_metrics import GatheredMetrics, replaced
from hpcps.ddp.rows.admission import leaves_values
from hpcps.ddp.session import Session

__all__ = ["patch"]

_FINE_STEPS = 4
"""Accumulation steps from which whole batches balance about as well as rows do."""
_OPT_IN = "if it does not matter which worker runs a micro-batch, use hpcps's Trainer(micro_batches=True)"


def patch(module: Any, *, session: Session) -> None:
    """Defer the micro-batches of every ``Trainer.train`` that accumulates, unless ``micro_batches=False``."""
    original = module.Trainer.train

    @functools.wraps(original)
    def train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        is_refused = getattr(trainer, "_micro_batches", None) is False
        if is_refused or needs_equal_counts(trainer.accelerator, trainer.args.gradient_accumulation_steps):
            return original(trainer, *args, **kwargs)
        with replaced(trainer, training_step=_DeferredStep(trainer, session)):  # on the instance: before any subclass
            return original(trainer, *args, **kwargs)

    patching.patch(module.Trainer, "train", lambda _: train)


@dataclass(slots=True)
class _Logged:
    """What a micro-batch contributes to the log: its loss, Sentence Transformers' parts of it, and TRL's tensors."""

    loss: Any = None
    components: dict[str, torch.Tensor] = field(default_factory=dict)
    gathered: list[torch.Tensor] = field(default_factory=list)

    def track(self, components: dict[str, torch.Tensor]) -> None:
        self.components = {name: value.detach() for name, value in components.items()}

    def as_numbers(self) -> list[Any]:
        rows = [each.tolist() if each.dim() else [each.item()] for each in self.gathered]
        return [self.loss.item(), {name: value.item() for name, value in self.components.items()}, rows]


class _DeferredStep:
    """Stands in for ``training_step``."""

    def __init__(self, trainer: Any, session: Session) -> None:
        self.__wrapped__ = trainer.training_step
        self._trainer = trainer
        self._session = session
        self._is_declared = bool(getattr(trainer, "_micro_batches", None))
        self._model: Any = None
        self._is_between_steps = True

    def __call__(self, model: Any, *args: Any, **kwargs: Any) -> Any:
        if model is not self._model:  # auto_find_batch_size starts again with another
            self._begin(model)
        ddp = self._ddp
        if ddp is None:
            return self.__wrapped__(model, *args, **kwargs)
        if self._is_between_steps:
            self._defers = self._may_defer(ddp)
        self._is_between_steps = ddp.require_backward_grad_sync
        if not self._defers:
            return self.__wrapped__(model, *args, **kwargs)
        self._calls.append((args, kwargs))  # num_items_in_batch may differ between workers, and moves with the batch
        loss = self._log(self._run(ddp)) if self._is_between_steps else 0.0
        return torch.full((), loss, device=self._trainer.args.device)

    def _begin(self, model: Any) -> None:
        trainer = self._trainer
        state = trainer.state
        has_epochs = 0 < state.num_train_epochs <= state.max_steps and trainer.args.max_steps <= 0
        num_steps = state.max_steps // state.num_train_epochs if has_epochs else 0
        self._model = model
        self._ddp = ddp_of(model)
        self._steps = WholeSteps(self._session, num_steps=num_steps, is_declared=self._is_declared)
        self._metrics = GatheredMetrics(trainer) if known.has_known_metrics(trainer) else None
        self._calls: list[tuple[tuple[Any, ...], dict[str, Any]]] = []
        self._is_between_steps = self._is_first_step = True

    def _may_defer(self, ddp: DistributedDataParallel) -> bool:
        """Decide for the step that begins. Collective over the workers."""
        trainer = self._trainer
        if not (self._steps.is_active and self._session.may_reassign(ddp)):
            return False
        if self._is_declared:
            return self._steps.agree()
        is_coarse = trainer.args.gradient_accumulation_steps < min(_FINE_STEPS, trainer.args.train_batch_size)
        if is_coarse and self._is_first_step and not self._session.has_refused_to_split:
            return False
        reason = known.unknown_part(trainer, self.__wrapped__)
        may_gather = self._metrics is None and hasattr(trainer, "_metrics")  # which an opt-in does not allow either
        return self._steps.agree(f"{reason}; {_OPT_IN}" if reason and not may_gather else reason)

    def _run(self, ddp: DistributedDataParallel) -> list[_Logged]:
        trainer = self._trainer
        calls, self._calls = self._calls, []
        compute_loss = trainer.compute_loss
        results: list[_Logged] = []
        before: dict[str, object] = {}
        with self._steps.run(with_last(calls, len(calls)), ddp, count=len(calls)) as assigned:
            for (args, kwargs), is_last in assigned:
                logged = _Logged()
                stand_ins: dict[str, Any] = {"track_loss_components": logged.track}
                if self._metrics is not None:
                    may_fail = self._is_first_step and not results
                    stand_ins["compute_loss"] = functools.partial(self._record, compute_loss, logged, may_fail)
                trainer.accelerator.gradient_state._set_sync_gradients(is_last)
                with nullcontext() if is_last else ddp.no_sync(), replaced(trainer, **stand_ins):
                    logged.loss = self.__wrapped__(self._model, *args, **kwargs)
                results.append(logged)
                # Not before the first one, whose forward pass brings DDP's buffers and hybrid mode's merges.
                if len(results) == 1 and not is_last:
                    before = self._tensor_states(ddp)
                    self._check_leftovers(ddp)
        self._check(ddp, before)
        self._is_first_step = False
        return results

    def _record(self, compute_loss: Callable[..., Any], logged: _Logged, may_fail: bool, *args: Any, **kw: Any) -> Any:
        assert self._metrics is not None
        try:
            loss, logged.gathered = self._metrics.record(lambda: compute_loss(*args, **kw))
            return loss
        except (TypeError, AttributeError) as error:
            if not may_fail:
                raise
            self._steps.add_objection(f"this version of TRL computes its metrics in an unknown way ({error})")
            self._metrics = None
        return compute_loss(*args, **kw)

    def _tensor_states(self, ddp: DistributedDataParallel) -> dict[str, object]:
        if self._is_declared:
            return {}
        with self._session.job.loop.worker.metrics.waiting():  # it is no part of a micro-batch's time
            return known.tensor_states(ddp.module, reads_parameters=self._is_first_step)

    def _check_leftovers(self, ddp: DistributedDataParallel) -> None:
        inputs = self._steps.places[0].inputs
        with self._session.job.loop.worker.metrics.waiting():
            if inputs is not None and not self._is_declared and leaves_values(ddp.module, inputs):
                self._steps.add_objection(f"the model keeps values of its batches, as for metrics; {_OPT_IN}")

    def _check(self, ddp: DistributedDataParallel, before: dict[str, object]) -> None:
        """Object to a step that has done more than add to the reduced gradient."""
        after = self._tensor_states(ddp) if before else {}
        if changed := [name for name in after if after[name] != before.get(name)]:
            self._steps.add_objection(f"a micro-batch changes the model's {changed[0]}; {_OPT_IN}")
        if known.unreduced_parameter(self._trainer.optimizer, ddp):
            self._steps.add_objection("the optimizer trains a parameter outside the model; move it into the model")

    def _log(self, results: list[_Logged]) -> float:
        """Log the batches that this worker has drawn, and return what their losses add to the Trainer's total."""
        trainer = self._trainer
        own = [each.as_numbers() for each in results]
        if self._steps.is_uneven or self._metrics is not None:
            by_owner = self._steps.share(own)
            own = by_owner[self._session.job.worker_index]
        if self._metrics is not None:
            for by_rank in zip(*by_owner, strict=True):
                self._metrics.add([rows for *_, rows in by_rank])
        added = 0.0
        for loss, components, _ in own:
            if components:
                device = trainer.args.device
                trainer.track_loss_components({key: torch.tensor(x, device=device) for key, x in components.items()})
            if trainer.args.logging_nan_inf_filter and not math.isfinite(loss):  # as the Trainer's loop does
                total = float(getattr(trainer, "_tr_loss", 0.0)) + added
                added += total / (1 + trainer.state.global_step - trainer._globalstep_last_logged)
            else:
                added += loss
        return added
