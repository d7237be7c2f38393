"""Gradients that a script puts into ``p.grad`` itself, for example from ``torch.autograd.grad``.

No hook sees them, so the group reduces them when they are first used: by a step, or by clipping. All members must
agree on that moment, so a write counts even if it happens to leave one member's values as they were.

A change before that moment, such as ``p.grad.clamp_()``, acts on the local gradient, unlike in one process. It looks
like a part of the assignment, so a script gets a warning unless it names the moment by ``average_gradients``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import compress, count

import torch

from hpcps.errors import DataError
from hpcps.torch.gradient.discarded import DiscardedGradient, is_discarded
from hpcps.torch.gradient.exposed import readable
from hpcps.torch.gradient.group import GroupGradients
from hpcps.torch.gradient.local import is_buffered, source_of
from hpcps.torch.gradient.norms import stored_values
from hpcps.torch.gradient.parameter_hooks import ParameterHooks
from hpcps.torch.gradient.sharded import ShardedGradient
from hpcps.torch.intercept.autograd import uncompiled
from hpcps.torch.model.trained_model import TrainedModel
from hpcps.torch.step.gradient_record import GradientRecord
from hpcps.torch.step.overwrite_check import OverwriteCheck
from hpcps.worker.client import WorkerClient
from hpcps.worker.step_state import Phase

__all__ = ["AssignedGradients", "has_gradient"]

logger = logging.getLogger(__name__)


class AssignedGradients:
    """Finds the assigned gradients of a job's ``models``."""

    def __init__(
        self,
        gradients: GroupGradients,
        models: Sequence[TrainedModel],
        overwrites: OverwriteCheck,
        client: WorkerClient,
    ) -> None:
        self._gradients = gradients
        self._client = client
        self._overwrites = overwrites
        self._missed_writes = overwrites.missed_writes
        self._models = models
        self._has_checked = False
        self._has_warned = False
        self._is_explicit = False
        self._final: set[int] = set()
        """Indices of the optimizers whose ``average_gradients`` the script has called since their last step."""
        self._has_assigned = False
        self._assigned_late: set[int] = set()
        """Indices of the optimizers whose gradient the script has ever assigned after another optimizer's step."""
        self._expects_gradient = False
        """Since the last step, a batch has begun or autograd has reached a parameter."""
        self._hooks = ParameterHooks()
        self._cleared: set[int] = set()
        """Indices of the parameters that an optimizer's ``zero_grad`` has cleared since the gradient's first step."""
        self._gradients_before = 0
        """`StepState.num_gradients` when the batch began."""
        self._applied: dict[int, GradientRecord] = {}
        """By the ``id`` of the parameter."""

    def take(self, model: TrainedModel) -> None:
        """Begin a gradient from ``p.grad`` if a model's optimizer needs one that no backward pass has provided."""
        gradients = self._gradients
        state = self._gradients.state
        index = self._models.index(model)
        if state.phase is Phase.REDUCED or state.can_apply(index):
            added = self._added_to_reduced(model)
            is_assigned = bool(added)
            if added and not gradients.is_assigned and (state.sums_loss or model.sharded):
                # The rest of p.grad is the group's sum or a placeholder, and cannot be reduced again.
                is_assigned = model.sharded and _has_values(added)
                self._check_unsummed(added)
        else:
            made_none = state.phase is Phase.APPLIED or not (state.gradient.computed or state.is_lost)
            # A restored gradient is reduced for all optimizers at once, like that of a backward pass.
            params = gradients.reducer.params if state.is_restored else model.all_params
            is_assigned = made_none and any(map(has_gradient, params))
        if gradients.local.is_changed:
            self._warn_implicit(param.grad for param in model.all_params if has_gradient(param))
        if is_assigned and model.sharded:
            raise DataError(
                "cannot use gradients that the script has assigned to p.grad with gradients='sharded'; pass"
                " gradients='replicated'"
            )
        if is_assigned:
            for param in model.all_params:
                if isinstance(param.grad, DiscardedGradient):
                    param.grad = param.grad.resolve()  # raises unless the script has overwritten it
            self._has_assigned |= not state.is_restored
            if not state.is_restored:
                self._warn_implicit(param.grad for param in model.all_params if has_gradient(param))
            self._final.discard(index)
            if self._has_assigned:
                self._hooks.add_before(gradients.reducer.params, self._on_autograd)
            if state.can_apply(index):
                self._assigned_late.add(index)
            self._missed_writes.before_assigned()
            gradients.begin_assigned()

    @contextmanager
    def explicit_reduction(self, model: TrainedModel) -> Iterator[None]:
        """Mark the reduction in this context as the script's own choice, after which a write is no new assignment."""
        index = self._models.index(model)
        self._final.discard(index)
        self._is_explicit = True
        try:
            yield
        finally:
            self._is_explicit = False
        if self._gradients.state.gradient.computed:
            self._final.add(index)

    def is_final(self, model: TrainedModel) -> bool:
        """Whether a model's unapplied gradient comes from `explicit_reduction`."""
        index = self._models.index(model)
        state = self._gradients.state
        return index in self._final and (state.phase is Phase.REDUCED or state.can_apply(index))

    def before_clip(self, tensors: list[torch.Tensor]) -> list[torch.Tensor]:
        """Return the tensors that torch is about to clip, with the group's gradient in place of each local one."""
        self._missed_writes.before_clip()
        tensors = self._reduce_for_clip(tensors)
        self._overwrites.reduction_point.before_clip(tensors)
        return tensors

    def after_clip(self) -> None:
        """Run when torch has clipped the tensors of `before_clip`, or has computed their norms."""
        self._missed_writes.after_clip()
        self._overwrites.reduction_point.after_clip()

    def zero_grad(self, indices: Iterable[int]) -> None:
        """Record that the script has cleared these parameters' part of a gradient that other optimizers may need."""
        if self._gradients.state.phase is Phase.APPLIED:
            self._cleared.update(indices)

    def begin_batch(self) -> None:
        """Record the assigned gradients that remain from a step, to tell them from those of the batch that begins."""
        self._gradients_before = self._gradients.state.num_gradients
        self._expects_gradient = True
        self._final.clear()
        if self._gradients.state.phase is Phase.APPLIED:
            self._record_applied()

    def after_step(self) -> None:
        """Record them too if the script assigns gradients, or has stepped with the gradient of an earlier batch."""
        self._expects_gradient = False
        self._missed_writes.forget()
        self._final.difference_update(self._gradients.state.gradient.applied)
        if len(self._gradients.state.gradient.applied) == 1:
            self._cleared.clear()
        if self._has_assigned or self._gradients.state.num_gradients == self._gradients_before:
            self._record_applied()

    def find_untaken(self) -> list[torch.nn.Parameter]:
        """Return the parameters whose ``p.grad`` may hold values of the script that no reduction has taken."""
        may_add_in_place = self._gradients.is_assigned and self._gradients.state.phase is Phase.APPLIED
        return [
            param
            for param, gradient in self._find_assigned(includes_exposed=may_add_in_place)
            if is_discarded(gradient) or (gradient.any() and not self._is_applied(param, gradient))
        ]

    def clear_discarded(self) -> None:
        """Leave the code after training no `DiscardedGradient`, on which ``model.to()`` would raise."""
        for param in self._gradients.reducer.params:
            if isinstance(param.grad, DiscardedGradient):
                param.grad = None

    def close(self) -> None:
        """Detach from the parameters."""
        self.clear_discarded()
        self._hooks.remove()

    @uncompiled
    def _on_autograd(self, _: torch.Tensor) -> None:
        self._expects_gradient = True

    def _reduce_for_clip(self, tensors: list[torch.Tensor]) -> list[torch.Tensor]:
        gradients = self._gradients
        state = self._gradients.state
        gradients.local.take_changes()
        is_settled = not state.syncs or (state.phase is Phase.REDUCED and self._is_complete())
        if (is_settled and not gradients.local.is_exposed) or state.phase is Phase.BACKWARD:
            return tensors
        params = gradients.reducer.params
        owners = {id(source_of(param.grad)): index for index, param in enumerate(params) if param.grad is not None}
        indices = [owners.get(id(source_of(each))) for each in tensors]
        known = [index for index in indices if index is not None]
        written = self._find_new(known, counts_zeros=self._expects_gradient)
        written_to_data = [index for index in written if not self._is_new(index, GradientRecord.has_new_version)]
        new = {id(params[index]) for index in written}
        for model in self._models if new else ():
            if not new.isdisjoint(map(id, model.all_params)) and not gradients.abort_failed_backward():
                self.take(model)
        is_accumulated = bool(new) and gradients.local.may_reduce
        if not (is_accumulated or (gradients.is_assigned and state.phase is Phase.LOCAL)):
            self._note_clipped([params[index] for index in known])
            if state.phase is not Phase.REDUCED:
                self._missed_writes.clip_unreduced(known, measures=self._has_assigned)
            return tensors
        self._missed_writes.clip_reduced(known, written_to_data=written_to_data)
        self._overwrites.reduction_point.starts_by_clip = not state.is_reduced
        gradients.finish_backward()
        if is_accumulated and not set(compress(count(), gradients.present)) <= set(owners.values()):
            raise DataError(
                "cannot clip a gradient from no_sync with torch's functions: another worker has gradients for further"
                " parameters; call optimizer.clip_grad_norm_"
            )
        pooled = [None if index is None else params[index].grad for index in indices]
        return [own if each is None else each for own, each in zip(tensors, pooled, strict=True)]

    def _warn_implicit(self, gradients: Iterable[torch.Tensor | None]) -> None:
        """Warn once that a change may have hit these local gradients. Zeros only stand for a skipped batch."""
        if self._is_explicit or self._has_warned or len(self._client.group.workers) == 1:
            return
        self._has_warned = _has_values(stored_values(gradients))
        if self._has_warned:
            logger.warning(
                "p.grad holds this worker's own gradient until step() or clipping averages it, so a change such as"
                " clamp_ acts differently than in one process; call optimizer.average_gradients() on all workers, right"
                " after the last assignment or backward pass of a step"
            )

    def _find_new(self, indices: list[int], *, counts_zeros: bool) -> list[int]:
        """Return the parameters that pass `_is_new`.

        Nothing shows zeros that are written over zeros through ``.data``, while other members may have written values.
        With ``counts_zeros``, such a gradient is therefore new, unless the rest of its optimizer's shows otherwise.
        """
        new = [index for index in indices if self._is_new(index)]
        if new or not (counts_zeros and indices and self._were_zero(indices)):
            return new
        params = self._gradients.reducer.params
        given = {id(params[index]) for index in indices}
        owners = [model for model in self._models if not given.isdisjoint(map(id, model.all_params))]
        recorded = {id(param) for model in owners for param in model.all_params if self._record_of(param)}
        related = [index for index, param in enumerate(params) if id(param) in recorded]
        return indices if any(map(self._is_new, related)) or self._were_zero(related) else []

    def _were_zero(self, indices: list[int]) -> bool:
        records = (self._record_of(self._gradients.reducer.params[index]) for index in indices)
        return all(each is not None and each.is_zero for each in records)

    def _is_new(
        self, index: int, is_written: Callable[[GradientRecord, torch.Tensor], bool] = GradientRecord.is_written
    ) -> bool:
        """Whether the script has replaced a parameter's gradient, or is known to have changed an applied one."""
        if not self._gradients.collector.is_exposed(index):
            return True
        param = self._gradients.reducer.params[index]
        applied = self._record_of(param)
        return applied is not None and param.grad is not None and is_written(applied, readable(param.grad))

    def _record_of(self, param: torch.Tensor) -> GradientRecord | None:
        """Return what shows a write in place. Only scripts that assign gradients pay for that."""
        has_records = self._has_assigned and self._gradients.state.phase is Phase.APPLIED
        return self._applied.get(id(param)) if has_records else None

    def _note_clipped(self, params: Sequence[torch.Tensor]) -> None:
        state = self._gradients.state
        for param in params:
            if (applied := self._record_of(param)) is not None and param.grad is not None:
                applied.allow_clip(readable(param.grad))
        if (state.is_restored and not state.is_lost) or (state.phase is Phase.APPLIED and not self._has_assigned):
            awaited = [model for index, model in enumerate(self._models) if state.can_apply(index)]
            unapplied = {id(param) for model in awaited for param in model.all_params}
            held = [param for param in params if id(param) not in unapplied and has_gradient(param)]
            if held:
                self._overwrites.before_clip(held)

    def _record_applied(self) -> None:
        self._applied = {
            id(param): GradientRecord(readable(gradient))
            for param, gradient in self._find_assigned(includes_exposed=self._has_assigned)
            if not is_discarded(gradient)
        }

    def _find_assigned(self, *, includes_exposed: bool) -> list[tuple[torch.nn.Parameter, torch.Tensor]]:
        return [
            (param, param.grad)
            for index, param in enumerate(self._gradients.reducer.params)
            if includes_exposed or not self._gradients.collector.is_exposed(index)
            if param.grad is not None and has_gradient(param) and not is_buffered(param.grad)
        ]

    def _is_applied(self, param: torch.Tensor, gradient: torch.Tensor) -> bool:
        return id(param) in self._applied and self._applied[id(param)].matches(readable(gradient))

    def _is_complete(self) -> bool:
        """Whether a backward pass has given every parameter its part of the reduced gradient."""
        return not self._gradients.is_assigned and all(self._gradients.present)

    def _check_unsummed(self, added: list[torch.Tensor]) -> None:
        if self._gradients.state.sums_loss and not self._has_checked and _has_values(added):
            logger.warning(
                'with loss="sum", a p.grad that the script sets after backward is not summed over the workers; make it'
                " a term of the loss"
            )
        self._has_checked = True

    def _added_to_reduced(self, model: TrainedModel) -> list[torch.Tensor]:
        """Return each ``p.grad`` that the script has set and may not have derived from the reduced gradient."""
        gradients = self._gradients
        state = self._gradients.state
        cleared = self._cleared if state.phase is Phase.APPLIED else set()
        # The reduction may have taken a gradient that an earlier step had left, and that the script overwrites now.
        is_late = state.phase is Phase.APPLIED and self._models.index(model) in self._assigned_late
        may_be_stale = (gradients.is_assigned or is_late) and not (state.sums_loss or self.is_final(model))
        if state.last.is_partial or (self._is_complete() and not (cleared or may_be_stale)):
            return []  # after a partial reduction, members without samples wait for the step
        own = set(map(id, model.all_params))
        params = gradients.reducer.params
        indices = [
            index
            for index, (param, present) in enumerate(zip(params, gradients.present, strict=False))
            if (may_be_stale or not present or index in cleared) and id(param) in own and has_gradient(param)
        ]
        found = (params[index].grad for index in self._find_new(indices, counts_zeros=True))
        return [each for each in found if each is not None]


def _has_values(gradients: list[torch.Tensor]) -> bool:
    return any(bool(each.any()) for each in gradients)


def has_gradient(param: torch.Tensor) -> bool:
    """Whether ``p.grad`` holds values. That of a table's weight, which has no elements, is a placeholder too."""
    return param.numel() > 0 and param.grad is not None and not isinstance(param.grad, ShardedGradient)
