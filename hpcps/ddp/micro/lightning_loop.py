"""Whole micro-batches for Lightning's automatic optimization with ``accumulate_grad_batches``.

As for the ``Trainer`` of transformers, the batches of a step are deferred to its last one.

`DeferredLogs` holds back what ``training_step`` logs, so that the worker that has drawn a batch logs it, wherever it
has run. Every rank then makes the calls that it would make under torchrun, in their order. Its means are torchrun's,
and the collectives of ``sync_dist=True`` match.
"""

from __future__ import annotations

import functools
import inspect
from collections import deque
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from hpcps.core import patching
from hpcps.ddp.data.packing import snapshot
from hpcps.ddp.loss.inspection import leading_length
from hpcps.ddp.micro.objections import Objection
from hpcps.ddp.micro.steps import WholeSteps, accumulates_enough, ddp_of, with_last
from hpcps.ddp.session import Session
from hpcps.torch.intercept.autograd import uncompiled
from hpcps.torch.intercept.sites import definition_site
from hpcps.torch.trace.op_trace import untraced

__all__ = ["DeferredRun", "patch", "DeferredLogs"]

_PER_BATCH = (
    "on_train_batch_start",
    "on_train_batch_end",
    "on_before_batch_transfer",
    "transfer_batch_to_device",
    "on_after_batch_transfer",
    "on_before_zero_grad",  # Lightning calls it between the first batch's forward and backward pass
)
"""Hooks that would see a batch before it has run, and could keep a part of it for ``training_step``."""
_HOOK = "training_step"
_REDUCTIONS: dict[object, str] = {torch.mean: "mean", torch.sum: "sum", torch.min: "min", torch.max: "max"}
"""Lightning takes these functions, or their names, which can be sent."""


def patch(module: Any, *, session: Session) -> None:
    """Give every optimization loop a `DeferredRun`."""
    original = module._AutomaticOptimization.__init__

    @functools.wraps(original)
    def init(loop: Any, *args: Any, **kwargs: Any) -> None:
        original(loop, *args, **kwargs)
        loop.run = DeferredRun(loop, session)

    patching.patch(module._AutomaticOptimization, "__init__", lambda _: init)


class DeferredRun:
    """Stands in for the ``run`` method of an optimization loop."""

    def __init__(self, loop: Any, session: Session) -> None:
        self._loop = loop
        self._session = session
        self._model: Any = None
        self._num_accumulated = 0
        self._is_deferring = False
        self._steps: WholeSteps | None = None
        self._calls: list[Any] = []

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        """A copy of the trainer, as in a checkpoint of the whole module, gets the plain method."""
        return functools.partial, (type(self._loop).run, self._loop)

    def __call__(self, optimizer: Any, batch_idx: int, kwargs: Any) -> Any:
        loop = self._loop
        trainer = loop.trainer
        # A GradientAccumulationScheduler changes the number between epochs.
        if trainer.strategy.model is not self._model or trainer.accumulate_grad_batches != self._num_accumulated:
            self._begin(kwargs)
        steps = self._steps
        if steps is None or self._ddp is None or not (steps.is_active and self._session.may_reassign(self._ddp)):
            return type(loop).run(loop, optimizer, batch_idx, kwargs)
        zero_grad = loop._make_zero_grad_fn(batch_idx, optimizer)  # only the first batch of a step has one
        self._is_deferring = self._is_deferring or (zero_grad is not None and not steps.waits)
        if not self._is_deferring:
            return type(loop).run(loop, optimizer, batch_idx, kwargs)
        if zero_grad is not None:
            self._calls = []
            if trainer.fit_loop._should_accumulate():  # else the step has one batch, whose closure does it
                zero_grad()
        if trainer.fit_loop._should_accumulate():
            self._calls.append(snapshot(kwargs))
            return {}
        calls = [*self._calls, kwargs]
        self._calls = []
        with DeferredLogs(trainer.lightning_module) as logs:
            outputs = self._run_step(steps, calls, logs, optimizer=optimizer, batch_idx=batch_idx)
        for place, entries in sorted(steps.send_back(logs.by_batch, self._ddp).items()):
            logs.replay(entries, calls[place]["batch"])
        trainer._logger_connector.on_batch_start(kwargs["batch"])
        return outputs

    def _run_step(
        self, steps: WholeSteps, calls: list[Any], logs: DeferredLogs, *, optimizer: Any, batch_idx: int
    ) -> Any:
        loop = self._loop
        module = loop.trainer.lightning_module
        assert self._ddp is not None
        trainer = loop.trainer
        ends = trainer.global_step + 1 == trainer.max_steps
        ends |= trainer.is_last_batch and trainer.current_epoch + 1 == trainer.max_epochs
        with steps.running(with_last(calls, len(calls)), self._ddp, count=len(calls), ends=ends) as assigned:
            for own, is_last in assigned:
                logs.begin_batch(own["batch"])
                if is_last:
                    outputs = type(loop).run(loop, optimizer, batch_idx, own)
                    continue
                lengths = _lengths(module) if steps.is_being_checked else None
                with self._ddp.no_sync():
                    loop._make_closure(own, optimizer, batch_idx)()
                if lengths is not None and lengths != _lengths(module):
                    steps.object(Objection.KEEPS, definition_site(module.training_step))
        return outputs

    def _begin(self, kwargs: Any) -> None:
        trainer = self._loop.trainer
        num_accumulated = trainer.accumulate_grad_batches
        self._num_accumulated = num_accumulated
        self._model = trainer.strategy.model
        self._ddp = ddp_of(self._model)
        self._steps = None
        self._calls = []
        self._is_deferring = False
        if "batch" not in kwargs or num_accumulated < 2:
            return
        if hook := _own_hook([trainer.lightning_module, trainer.datamodule, *trainer.callbacks]):
            self._session.notices.say_not_reassigned(
                f"{hook} expects each batch to run at once; do its work in training_step, or once per step in"
                " on_before_optimizer_step"
            )
            return
        num_batches = trainer.num_training_batches
        num_steps = -(-num_batches // num_accumulated) if isinstance(num_batches, int) else 0
        is_fine = accumulates_enough(num_accumulated, leading_length(kwargs) or 1)
        self._steps = WholeSteps(self._session, num_steps=num_steps, prefers_splitting=not is_fine)


def _lengths(module: Any) -> list[int]:
    """Return the lengths of a module's lists, also in its dicts: outputs may be kept there as Python numbers."""
    values = list(vars(module).values())
    values += [each for value in values if isinstance(value, dict) for each in value.values()]
    return [len(each) for each in values if isinstance(each, list | deque) and len(each)]


def _own_hook(owners: list[Any]) -> str:
    """Name a hook around each batch that is the script's, or that judges each loss; "" if there is none."""
    for owner in owners:
        for name in _PER_BATCH:
            hook = getattr(owner, name, None)
            module = getattr(hook, "__module__", None) or ""
            is_harmless = module.startswith(("lightning.", "pytorch_lightning.")) and not module.endswith(".spike")
            if hook is not None and not is_harmless:
                return f"{type(owner).__name__}.{name} ({definition_site(hook)})"
    return ""


class DeferredLogs:
    """A context for one step, in which it stands in for a ``LightningModule``'s ``log``.

    Attributes:
        by_batch: for each micro-batch that has begun, its calls, each a list of [argument, value].
    """

    def __init__(self, module: Any) -> None:
        self.by_batch: list[list[Any]] = []
        self._module = module
        self._own = vars(module).get("log")
        self._log = module.log
        self._signature = inspect.signature(self._log)

    def __enter__(self) -> DeferredLogs:
        vars(self._module)["log"] = self._record
        return self

    def __exit__(self, *_: object) -> None:
        del vars(self._module)["log"]
        if self._own is not None:
            vars(self._module)["log"] = self._own

    def begin_batch(self, batch: object) -> None:
        """Run before a micro-batch."""
        self.by_batch.append([])
        self._weigh_by(batch)

    def replay(self, calls: list[Any], batch: object) -> None:
        """Make the calls of one micro-batch, after the context."""
        self._weigh_by(batch)
        outer = self._module._current_fx_name
        self._module._current_fx_name = _HOOK
        try:
            for call in calls:
                self._log(**dict(call))
        finally:
            self._module._current_fx_name = outer

    def _weigh_by(self, batch: object) -> None:
        self._module.trainer._logger_connector.on_batch_start(batch)

    @uncompiled
    def _record(self, *args: Any, **kwargs: Any) -> None:
        call = self._arguments(args, kwargs) if self._module._current_fx_name == _HOOK else None
        if call is None:
            self._log(*args, **kwargs)
        else:
            self.by_batch[-1].append([[name, value] for name, value in call.items()])

    def _arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any] | None:
        """Return them by name, or None if they cannot be sent, as a ``Metric`` cannot."""
        call: dict[str, Any] = {}
        for name, value in self._signature.bind(*args, **kwargs).arguments.items():
            is_keywords = self._signature.parameters[name].kind is inspect.Parameter.VAR_KEYWORD
            call |= value if is_keywords else {name: value}
        for name, value in call.items():
            if type(value) in (torch.Tensor, torch.nn.Parameter) and value.numel() == 1:
                with untraced():  # this copy is not one that the script keeps
                    call[name] = value.detach().clone()
            elif inspect.isbuiltin(value) and value in _REDUCTIONS:
                call[name] = _REDUCTIONS[value]
            elif not (value is None or type(value) in (bool, int, float, str) or isinstance(value, np.number)):
                return None
        return call
