"""Whole micro-batches for the ``Trainer`` of transformers and all its subclasses.

Its loop stays as it is, so its loader, counters and checkpoints are torchrun's. Only the calls of ``training_step`` are
deferred: the last one of a step runs the calls assigned to this worker.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch

from hpcps.core import patching
from hpcps.ddp.micro.accelerate_loop import needs_equal_counts
from hpcps.ddp.micro.steps import WholeSteps, accumulates_enough, ddp_of, with_last
from hpcps.ddp.session import Session
from hpcps.torch.intercept.sites import definition_site
from hpcps.torch.trace.op_trace import untraced

__all__ = ["deferred_steps", "patch"]


def patch(module: Any, *, session: Session) -> None:
    """Run every ``Trainer.train`` with `deferred_steps`."""
    original = module.Trainer.train

    @functools.wraps(original)
    def train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        with deferred_steps(trainer, session):
            return original(trainer, *args, **kwargs)

    patching.patch(module.Trainer, "train", lambda _: train)


@contextmanager
def deferred_steps(trainer: Any, session: Session, *, attach: Callable[[Any], None] | None = None) -> Iterator[None]:
    """Reassign a trainer's micro-batches, if it accumulates and the adapter's ``micro_batches`` does not forbid it.

    ``attach`` reports its model to the session, unless the patches do.
    """
    num_accumulated = trainer.args.gradient_accumulation_steps
    is_wanted = getattr(trainer, "_micro_batches", None)
    if not (is_wanted or is_wanted is None) or needs_equal_counts(trainer.accelerator, num_accumulated):
        yield
        return
    own = vars(trainer).get("training_step")
    trainer.training_step = _DeferredStep(trainer, session, attach)  # on the instance, so before every subclass
    try:
        yield
    finally:
        del trainer.training_step
        if own is not None:
            trainer.training_step = own


class _DeferredStep:
    """Stands in for ``training_step``."""

    def __init__(self, trainer: Any, session: Session, attach: Callable[[Any], None] | None) -> None:
        self.__wrapped__ = trainer.training_step
        self._trainer = trainer
        self._session = session
        self._attach = attach
        self._model: Any = None
        self._steps = WholeSteps(session)
        self._is_asked = bool(getattr(trainer, "_micro_batches", None))
        self._is_inside_step = False
        """A step has begun whose micro-batches run at once."""
        self._calls: list[tuple[tuple[Any, ...], dict[str, Any]]] = []

    def __call__(self, model: Any, *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        if model is not self._model:  # auto_find_batch_size starts again with another
            if self._attach is not None:
                self._attach(model)
            self._begin(model)
        if self._ddp is None or not (self._steps.is_active and self._session.may_reassign(self._ddp)):
            return self.__wrapped__(model, *args, **kwargs)
        if not self._calls and (self._is_inside_step or self._steps.waits):
            self._is_inside_step = not self._ddp.require_backward_grad_sync
            return self.__wrapped__(model, *args, **kwargs)
        if not (self._calls or self._is_asked) and (hook := _substep_hook(trainer)):
            self._steps.is_active = False
            self._session.notices.say_not_reassigned(
                f"{hook} expects each micro-batch to run at once; use on_step_end, or the adapter's"
                " Trainer(micro_batches=True) if it does not"
            )
            return self.__wrapped__(model, *args, **kwargs)
        self._calls.append((args, kwargs))  # num_items_in_batch may differ between workers, and moves with the batch
        loss = torch.zeros((), device=trainer.args.device)
        if not self._ddp.require_backward_grad_sync:
            return loss
        calls = self._calls
        self._calls = []
        ends = trainer.state.global_step + 1 == trainer.state.max_steps
        with self._steps.running(with_last(calls, len(calls)), self._ddp, count=len(calls), ends=ends) as assigned:
            for (own_args, own_kwargs), is_last in assigned:
                trainer.accelerator.gradient_state._set_sync_gradients(is_last)
                with nullcontext() if is_last else self._ddp.no_sync():
                    own_loss = self.__wrapped__(model, *own_args, **own_kwargs)
                with untraced():  # this total is not the script's
                    loss = loss + own_loss
        # A worker's own sum grows with its number of micro-batches, and the Trainer reports it as the loss.
        return trainer.accelerator.reduce(loss, "mean") if self._steps.has_reassigned else loss

    def _begin(self, model: Any) -> None:
        state = self._trainer.state
        has_epochs = 0 < state.num_train_epochs <= state.max_steps and self._trainer.args.max_steps <= 0
        self._model = model
        self._ddp = ddp_of(model)
        num_steps = state.max_steps // state.num_train_epochs if has_epochs else 0
        is_asked = self._is_asked
        args = self._trainer.args
        is_fine = is_asked or accumulates_enough(args.gradient_accumulation_steps, args.per_device_train_batch_size)
        self._steps = WholeSteps(
            self._session,
            num_steps=num_steps,
            may_split=not is_asked,
            allows_totals=is_asked,
            prefers_splitting=not is_fine,
            owners=[self._trainer],
        )
        self._is_inside_step = False
        self._calls = []


def _substep_hook(trainer: Any) -> str:
    """Name a callback that runs between the micro-batches of a step; "" if there is none."""
    default = sys.modules["transformers.trainer_callback"].TrainerCallback.on_substep_end
    for callback in trainer.callback_handler.callbacks:
        hook = getattr(callback, "on_substep_end", default)
        if getattr(hook, "__func__", hook) is not default:
            return f"{type(callback).__name__}.on_substep_end ({definition_site(hook)})"
    return ""
