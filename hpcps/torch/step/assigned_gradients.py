"""Gradients that a script puts into ``p.grad`` itself, for example from ``torch.autograd.grad``.

No hook sees them, so they are this worker's own until ``average_gradients``. In a group of several workers, a step
without that call is refused: a change such as ``p.grad.clamp_()`` would have acted on each worker's own values.

Writes to a gradient that is already averaged are not observed, as with DDP.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

import torch

from hpcps.errors import DataError
from hpcps.torch.gradient.exposed import readable
from hpcps.torch.gradient.group import GroupGradients
from hpcps.torch.gradient.hooks import GradientHooks
from hpcps.torch.gradient.sharded import ShardedGradient
from hpcps.torch.model.trained_model import TrainedModel
from hpcps.worker.context import WorkerContext
from hpcps.worker.step_state import Phase

__all__ = ["AssignedGradients", "has_gradient"]


class AssignedGradients(GradientHooks):
    """Averages or refuses the assigned gradients of a job's ``models``. The sets hold indices of optimizers."""

    def __init__(self, gradients: GroupGradients, models: Sequence[TrainedModel], worker: WorkerContext) -> None:
        self._gradients = gradients
        self._models = models
        self._worker = worker
        self._averaged: set[int] = set()
        """Those whose assigned gradient has been averaged in this batch, and not applied yet."""
        self._cleared: set[int] = set()
        """Those whose part of the last reduced gradient the script has cleared."""
        self._carried: set[int] = set()
        """Those that have had values in ``p.grad`` at the end of a skipped batch."""
        gradients.hooks.append(self)

    def take(self, model: TrainedModel, *, is_explicit: bool) -> None:
        """Begin a gradient from ``p.grad`` if a model's optimizer needs one that no backward pass has provided.

        Args:
            model: the model whose gradient is about to be used.
            is_explicit: the script has called ``average_gradients``.
        """
        gradients = self._gradients
        state = gradients.state
        index = self._models.index(model)
        is_shared = len(self._worker.client.group.workers) > 1
        is_reduced = state.phase is Phase.REDUCED or state.can_apply(index)
        if not (is_reduced or state.is_restored or state.is_between_steps):  # from backward passes in no_sync
            if is_shared and gradients.local.is_changed and not is_explicit:
                raise self._unaveraged_error()
            return
        local = self._find_local(model, is_reduced=is_reduced or state.is_restored)
        # Zeros are the same on all workers, and only fill in a missing gradient.
        has_values = _has_values(local)
        if has_values:
            self._check_assigned(model, may_be_local=is_explicit or not is_shared)
        if is_reduced and (state.sums_loss or model.sharded):
            begins = has_values and not (gradients.is_assigned and self._is_complete(model))
            if state.sums_loss and is_shared and (begins or is_explicit):
                self._check_not_replaced()
        elif is_reduced:
            begins = bool(local) or (is_explicit and is_shared)  # averaging an average does not change it
        else:
            held = gradients.reducer.params if state.is_restored else model.all_params
            begins = not state.is_lost and any(map(has_gradient, held))
        if begins:
            gradients.begin_assigned()
        if has_values or is_explicit:
            self._averaged.add(index)
        elif begins:
            self._averaged.update(range(len(self._models)))

    def begin_batch(self) -> None:
        """Require a new ``average_gradients`` for what the script assigns in the batch that begins."""
        self._averaged.clear()

    def skip_batch(self) -> None:
        """Note the values that a batch without a backward pass or a step leaves, which a later one may add to."""
        if self._worker.num_workers > 1 and self._gradients.state.phase in (Phase.APPLIED, Phase.EMPTY):
            self._carried = {index for index, model in enumerate(self._models) if _has_values(model.all_params)}

    def after_step(self, optimizer_index: int) -> None:
        """Require it for an optimizer's next gradient too."""
        self._averaged.discard(optimizer_index)

    def after_zero_grad(self, optimizer_index: int) -> None:
        """Record that the script has called an optimizer's ``zero_grad``."""
        self._carried.discard(optimizer_index)

    def zero_grad(self, optimizer_index: int, params: Collection[int]) -> None:
        self._cleared.add(optimizer_index)

    def after_reduce(self) -> None:
        self._cleared.clear()
        if self._gradients.state.gradient.computed:
            self._carried.clear()

    def _find_local(self, model: TrainedModel, *, is_reduced: bool) -> list[torch.nn.Parameter]:
        """Return a model's parameters whose ``p.grad`` is not known to be the group's."""
        gradients = self._gradients
        index = self._models.index(model)
        # The reduction takes the gradients of all optimizers, among them old ones that the script then overwrites.
        may_be_old = gradients.is_assigned and index not in self._averaged and not gradients.state.is_restored
        if not is_reduced or may_be_old or index in self._cleared:
            return list(filter(has_gradient, model.all_params))
        return [] if gradients.state.is_restored else self._find_added(model)

    def _find_added(self, model: TrainedModel) -> list[torch.nn.Parameter]:
        """Return a model's parameters that have a gradient although the last reduction gave them none."""
        gradients = self._gradients
        if all(gradients.present):
            return []
        own = set(map(id, model.all_params))
        pairs = zip(gradients.reducer.params, gradients.present, strict=False)
        return [param for param, is_present in pairs if not is_present and id(param) in own and has_gradient(param)]

    def _is_complete(self, model: TrainedModel) -> bool:
        """Whether the last reduction has taken all of a model's gradients."""
        return self._models.index(model) not in self._cleared and not self._find_added(model)

    def _check_assigned(self, model: TrainedModel, *, may_be_local: bool) -> None:
        if model.sharded:
            raise DataError(
                "cannot use gradients that the script has assigned to p.grad with gradients='sharded'; pass"
                " gradients='replicated'"
            )
        if not may_be_local:
            raise self._unaveraged_error()
        if self._models.index(model) in self._carried:
            raise DataError(
                f"cannot weight the assigned gradient at rank {self._worker.rank}: p.grad has values from an earlier"
                " batch without a step; call optimizer.zero_grad() before the assignment, or accumulate with"
                " torch.autograd.backward(params, grads)"
            )

    def _check_not_replaced(self) -> None:
        """Refuse a new tensor in the place of a summed gradient: it could be the group's sum or this worker's term."""
        collector = self._gradients.collector
        params = collector.reducer.params
        if any(has_gradient(params[index]) and not collector.is_exposed(index) for index in collector.exposed.tensors):
            raise DataError(
                f"cannot sum the gradients at rank {self._worker.rank}: the script has replaced a p.grad that is"
                " already the group's sum; change it in place, or call optimizer.zero_grad() before the assignment"
            )

    def _unaveraged_error(self) -> DataError:
        return DataError(
            f"cannot use the gradient at rank {self._worker.rank}: p.grad holds this worker's own values, which the"
            " script has assigned or changed; call optimizer.average_gradients() on all workers, right after the"
            " last assignment or backward pass of a step and before clipping"
        )


def _has_values(params: Iterable[torch.Tensor]) -> bool:
    held = (readable(param.grad) for param in params if param.grad is not None and has_gradient(param))
    return any(bool((each._values() if each.is_sparse else each).any()) for each in held)


def has_gradient(param: torch.Tensor) -> bool:
    """Whether ``p.grad`` holds values. That of a table's weight, which has no elements, is a placeholder too."""
    return param.numel() > 0 and param.grad is not None and not isinstance(param.grad, ShardedGradient)
