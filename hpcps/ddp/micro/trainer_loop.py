"""Whole micro-batches for the ``Trainer`` of transformers and its subclasses.

Its loop stays as it is, so its loader, counters and checkpoints are torchrun's. Only the calls of ``training_step`` are
deferred: the last one of a step runs the calls assigned to this worker. What a micro-batch logs then returns to the
worker that has drawn it.
"""

from __future__ import annotations

import math
import operator
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial, partialmethod, wraps
from typing import Any
from unittest import mock

import torch
from torch.nn.parallel import DistributedDataParallel

from hpcps.core import patching
from hpcps.ddp.micro.steps import WholeSteps, ddp_of, needs_equal_counts, with_last
from hpcps.ddp.rows.admission import leaves_values
from hpcps.ddp.rows.settings import Settings, changes, settings_of
from hpcps.ddp.session import Session
from hpcps.engine.model.write_watch import bit_sum
from hpcps.engine.nested import tensors_in

__all__ = ["patch"]

_FINE_STEPS = 4
"""Accumulation steps from which whole batches balance about as well as rows do."""
_OPT_IN = "if it does not matter which worker runs a micro-batch, use hpcps's Trainer(micro_batches=True)"

_TRL = ("trl.trainer.sft_trainer", "trl.trainer.dpo_trainer", "trl.trainer.reward_trainer")
_MODULES = ("transformers.trainer", "transformers.trainer_seq2seq", *_TRL)
_LOSS_METHODS = ("compute_loss", "_compute_loss")
_STEP_METHODS = (
    *("training_step", "_prepare_inputs", "_prepare_input", "_prepare_context_parallel_inputs"),
    *("compute_loss_context_manager", "autocast_smart_context_manager"),
    *(*_LOSS_METHODS, "collect_features", "track_loss_components"),
)
_LOSS_LIBRARIES = ("sentence_transformers.", "transformers.", "torch.")

_replaced = partial(mock.patch.multiple, create=True)
"""Sets attributes of an instance for a while."""


def patch(module: Any, *, session: Session) -> None:
    """Defer the micro-batches of every ``Trainer.train`` that accumulates, unless ``micro_batches=False``."""
    original = module.Trainer.train

    @wraps(original)
    def train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        is_refused = getattr(trainer, "_micro_batches", None) is False
        if is_refused or needs_equal_counts(trainer.accelerator, trainer.args.gradient_accumulation_steps):
            return original(trainer, *args, **kwargs)
        with _replaced(trainer, training_step=_DeferredStep(trainer, session)):  # on the instance: before any subclass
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
        self._metrics = _GatheredMetrics(trainer) if _has_known_metrics(trainer) else None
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
        reason = _unknown_part(trainer, self.__wrapped__)
        may_gather = self._metrics is None and hasattr(trainer, "_metrics")  # which an opt-in does not allow either
        return self._steps.agree(f"{reason}; {_OPT_IN}" if reason and not may_gather else reason)

    def _run(self, ddp: DistributedDataParallel) -> list[_Logged]:
        trainer = self._trainer
        calls, self._calls = self._calls, []
        compute_loss = trainer.compute_loss
        results: list[_Logged] = []
        before = None
        waiting = self._session.job.loop.worker.metrics.waiting  # the checks are no part of a micro-batch's time
        with self._steps.run(with_last(calls, len(calls)), ddp, count=len(calls)) as assigned:
            for (args, kwargs), is_last in assigned:
                logged = _Logged()
                stand_ins: dict[str, Any] = {"track_loss_components": logged.track}
                if self._metrics is not None:
                    may_fail = self._is_first_step and not results
                    stand_ins["compute_loss"] = partial(self._record, compute_loss, logged, may_fail)
                trainer.accelerator.gradient_state._set_sync_gradients(is_last)
                with nullcontext() if is_last else ddp.no_sync(), _replaced(trainer, **stand_ins):
                    logged.loss = self.__wrapped__(self._model, *args, **kwargs)
                results.append(logged)
                # Not before the first one, whose forward pass brings DDP's buffers and hybrid mode's merges.
                if len(results) == 1 and not (is_last or self._is_declared):
                    with waiting():
                        before, inputs = self._states(ddp), self._steps.places[0].inputs
                        if inputs is not None and leaves_values(ddp.module, inputs):
                            self._steps.add_objection(f"the model keeps values of its batches; {_OPT_IN}")
        with waiting():
            self._check(ddp, before, last=calls[-1])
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

    def _states(self, ddp: DistributedDataParallel) -> tuple[Settings, Settings]:
        return _tensor_states(ddp.module, reads_parameters=self._is_first_step), settings_of(ddp.module)

    def _check(self, ddp: DistributedDataParallel, before: tuple[Settings, Settings] | None, *, last: object) -> None:
        """Object to a step that has done more than add to the reduced gradient.

        The model may note a size of its batch: the ``last`` call is this worker's own, so that ends as under torchrun.
        """
        if before:
            tensors, settings = map(changes, before, self._states(ddp))
            sizes = {size for each in tensors_in(last) if not each.is_nested for size in each.shape}
            numbers = (name for name, each in settings.items() if isinstance(each, float) or type(each) is int)
            if changed := [*tensors, *(name for name in numbers if self._is_first_step or settings[name] not in sizes)]:
                self._steps.add_objection(f"a micro-batch changes the model's {changed[0]}; {_OPT_IN}")
        # A gradient that DDP does not reduce depends on who has run a batch.
        params = {param for group in self._trainer.optimizer.param_groups for param in group["params"]}
        if any(param.grad is not None for param in params - set(ddp._module_parameters)):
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


# Which trainers have a step whose micro-batches may run on any worker without an opt-in.
#
# Their step is library code that the tests compare with torchrun, nothing of the script runs between its micro-batches,
# and those leave the model's tensors and numbers as they are.


def _unknown_part(trainer: Any, training_step: Any) -> str:
    """Name what a trainer's step has besides known code; "" if nothing.

    Args:
        trainer: the trainer.
        training_step: its method, which hpcps has replaced on the instance.
    """
    for name, method in [("training_step", training_step), *_definitions(trainer, _STEP_METHODS)]:
        if method is not trainer.training_step and not _is_known(trainer, method):
            return f"{type(trainer).__name__} has its own {name}"
    if getattr(trainer, "compute_loss_func", None) is not None:
        return "the trainer has a compute_loss_func"
    default = sys.modules["transformers.trainer_callback"].TrainerCallback.on_substep_end
    for callback in trainer.callback_handler.callbacks:
        hook = getattr(callback, "on_substep_end", default)
        if getattr(hook, "__func__", hook) is not default:
            return f"{type(callback).__name__}.on_substep_end runs between them"
    if not hasattr(trainer, "collect_features"):  # Sentence Transformers' trainers have loss modules
        return ""
    in_model = set(trainer.model_wrapped.modules())
    for loss in trainer.loss.values() if isinstance(trainer.loss, dict) else [trainer.loss]:
        for part in loss.modules():
            if part not in in_model and not type(part).__module__.startswith(_LOSS_LIBRARIES):
                return f"{type(part).__name__} is not one of Sentence Transformers' losses"
    return ""


def _has_known_metrics(trainer: Any) -> bool:
    """Return whether a trainer's loss is that of a known trainer of TRL, which gathers only to log."""
    methods = [method for _, method in _definitions(trainer, _LOSS_METHODS)]
    return _module_of(methods[0]) in _TRL and all(_is_known(trainer, each) for each in methods)


def _tensor_states(model: torch.nn.Module, *, reads_parameters: bool) -> Settings:
    """Return for each tensor of a model's modules a value that changes with it.

    A version misses writes through ``.data``, and counts DDP's broadcast of buffers. So it stands in for a checksum
    only for parameters, which are large, unless ``reads_parameters``.
    """
    states: Settings = {}
    for prefix, module in model.named_modules():
        for name, value in (*module._parameters.items(), *module._buffers.items(), *vars(module).items()):
            if isinstance(value, torch.Tensor):
                is_read = reads_parameters or name not in module._parameters
                states[prefix, name] = _state(value, is_read=is_read)
    return {name: each.item() if isinstance(each, torch.Tensor) else each for name, each in states.items()}


def _state(tensor: torch.Tensor, *, is_read: bool) -> Any:
    is_plain = is_read and type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout is torch.strided
    if is_plain and not (tensor.is_meta or tensor.is_nested or tensor.is_quantized or tensor.is_complex()):
        return bit_sum(tensor)
    return id(tensor), tensor._version


def _definitions(trainer: Any, names: Sequence[str]) -> Iterator[tuple[str, Any]]:
    """Yield the methods of the instance and of all its classes, because one may call the next."""
    for owner in (trainer, *type(trainer).__mro__):
        yield from ((name, vars(owner)[name]) for name in names if name in vars(owner))


def _module_of(method: Any) -> str:
    """A wrapper copies ``__module__`` from the function that it replaces, but not its globals."""
    return str(getattr(method, "__globals__", {}).get("__name__"))


def _is_known(trainer: Any, method: Any) -> bool:
    module = _module_of(method)
    if module in _TRL:  # older versions keep their metrics elsewhere
        return hasattr(trainer, "_metrics") and hasattr(trainer, "_total_train_tokens")
    return module in _MODULES or module.startswith("sentence_transformers.")


# The metrics that TRL's trainers gather in every micro-batch, computed once per step instead.
#
# While the loss is computed, a gather records this worker's tensor, and returns a _Formula as its result. TRL's own
# code then builds the formula of each metric. After the step the workers exchange the recorded tensors, and evaluate
# the formulas for the first micro-batch of all ranks, then for the second, and so on: the values that torchrun logs.


class _Formula:
    """A function of the gathered tensors. What TRL's metrics do not need raises `TypeError` or `AttributeError`."""

    def __init__(self, evaluate: Callable[[Sequence[torch.Tensor]], Any]) -> None:
        self.evaluate = evaluate
        self._is_guarded = False

    def _apply(self, function: Callable[..., Any], *others: Any) -> _Formula:
        operands = [each.evaluate if isinstance(each, _Formula) else _constant(each) for each in (self, *others)]
        return _Formula(lambda gathered: function(*(each(gathered) for each in operands)))

    sum = partialmethod(_apply, torch.sum)
    mean = partialmethod(_apply, torch.mean)
    min = partialmethod(_apply, torch.min)
    max = partialmethod(_apply, torch.max)
    item = partialmethod(_apply, torch.Tensor.item)
    __add__ = partialmethod(_apply, operator.add)
    __floordiv__ = partialmethod(_apply, operator.floordiv)

    def __gt__(self, other: object) -> bool:
        """Take the first branch of ``total / count if count > 0 else 0.0``; the division provides the second."""
        if type(other) is not int or other:
            raise TypeError("a gathered value is compared")
        self._is_guarded = True
        return True

    def __truediv__(self, other: object) -> _Formula:
        is_guarded = isinstance(other, _Formula) and other._is_guarded
        return self._apply(_ratio_or_zero if is_guarded else operator.truediv, other)

    def __bool__(self) -> bool:
        raise TypeError("a branch depends on a gathered value")


def _constant(value: object) -> Callable[[object], object]:
    if type(value) is not int:  # anything else may belong to one micro-batch
        raise TypeError(f"a gathered value is combined with a {type(value).__name__}")
    return lambda _: value


def _ratio_or_zero(total: Any, count: Any) -> Any:
    if count > 0:
        return total / count
    return torch.zeros(()) if isinstance(total, torch.Tensor) else 0.0


class _Appended(list[Any]):
    """The values that a micro-batch appends to a metric. A plain list replaces the earlier values."""


class _GatheredMetrics:
    """The training metrics of one trainer. All its micro-batches have the same formulas."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._dtypes: list[torch.dtype] = []
        self._formulas: dict[str, list[Any]] = {}
        self._num_tokens = _Formula(lambda _: trainer._total_train_tokens)

    def record(self, compute_loss: Callable[[], Any]) -> tuple[torch.Tensor, list[torch.Tensor]]:
        """Return a micro-batch's loss, and the tensors that it would have gathered.

        Raises:
            TypeError, AttributeError: the trainer uses a gathered value in an unknown way. Its metrics are unchanged.
        """
        trainer = self._trainer
        tensors: list[torch.Tensor] = []

        def gather(tensor: torch.Tensor, *, finish: Callable[[Any], Any] = lambda each: each) -> _Formula:
            index = len(tensors)
            tensors.append(tensor.detach().clone())
            return _Formula(lambda gathered: finish(gathered[index]))

        formulas: dict[str, list[Any]] = defaultdict(_Appended)
        num_tokens = _Formula(lambda _: trainer._total_train_tokens)
        with (
            _replaced(trainer, _metrics={"train": formulas}, _total_train_tokens=num_tokens),
            _replaced(trainer.accelerator, gather=gather, gather_for_metrics=partial(gather, finish=self._truncated)),
        ):
            loss = compute_loss()
            num_tokens = trainer._total_train_tokens
        results = [num_tokens, *(each for values in formulas.values() for each in values)]
        if not (isinstance(loss, torch.Tensor) and all(isinstance(each, _Formula) for each in results)):
            raise TypeError("a metric is not computed from gathered values")
        self._dtypes = [each.dtype for each in tensors]
        self._formulas = formulas
        self._num_tokens = num_tokens
        return loss, tensors

    def add(self, by_rank: Sequence[Sequence[list[Any]]]) -> None:
        """Log one micro-batch of every rank, given the rows of each tensor that it has recorded."""
        trainer = self._trainer
        gathered = [
            torch.tensor([row for rows in parts for row in rows], dtype=dtype, device="cpu")
            for dtype, *parts in zip(self._dtypes, *by_rank, strict=True)
        ]
        for name, formulas in self._formulas.items():
            earlier = trainer._metrics["train"][name] if isinstance(formulas, _Appended) else []
            earlier += [each.evaluate(gathered) for each in formulas]
            trainer._metrics["train"][name] = earlier
        trainer._total_train_tokens = self._num_tokens.evaluate(gathered)

    def _truncated(self, gathered: torch.Tensor) -> Any:
        """Let accelerate drop what it takes for padding at the end of a loader."""
        with _replaced(self._trainer.accelerator, gather=lambda each: each):
            return self._trainer.accelerator.gather_for_metrics(gathered)
