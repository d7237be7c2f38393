"""Gradients that a script puts into ``p.grad`` itself, for example from ``torch.autograd.grad``.

No hook sees them, so they are this worker's own until ``average_gradients``. In a group of several workers, a step
without that call is refused: a change such as ``p.grad.clamp_()`` would have acted on each worker's own values.

Writes to a gradient that is already averaged are not observed, as with DDP.
"""

from __future__ import annotations

from collections.abc import Sequence

from hpcps.engine.gradient.group import GroupGradients
from hpcps.engine.gradient.hooks import GradientHooks
from hpcps.engine.gradient.values import has_gradient, has_values
from hpcps.engine.model.trained_model import TrainedModel
from hpcps.errors import DataError
from hpcps.worker.context import WorkerContext
from hpcps.worker.step_state import Phase

__all__ = ["AssignedGradients"]


class AssignedGradients(GradientHooks):
    """Averages or refuses the assigned gradients of a job's ``models``. The sets hold indices of optimizers."""

    def __init__(self, gradients: GroupGradients, models: Sequence[TrainedModel], worker: WorkerContext) -> None:
        self._gradients = gradients
        self._models = models
        self._worker = worker
        self._averaged: set[int] = set()
        """Those whose gradient is the group's, and neither applied nor cleared."""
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
            if not is_explicit and gradients.is_changed:
                raise self._unaveraged_error()
            return
        params = model.all_params
        if (is_reduced or state.is_restored) and index in self._averaged:  # all but those that the group had none of
            absent = {
                id(param) for param, has in zip(gradients.reducer.params, gradients.present, strict=False) if not has
            }
            params = [param for param in params if id(param) in absent] if absent else []
        own = list(filter(has_gradient, params))
        if has_values(own):  # zeros are the same on all workers, and only fill in a missing gradient
            self._check_assigned(model, may_be_local=is_explicit or not is_shared)
        if is_reduced:  # averaging an average does not change it
            begins = not model.sharded and (bool(own) or (is_explicit and is_shared))
        else:
            held = gradients.reducer.params if state.is_restored else model.all_params
            begins = not state.is_lost and any(map(has_gradient, held))
        if begins:
            gradients.begin_assigned(only_fills=index in self._averaged and not is_explicit)
            self._averaged.add(index)  # the script may yet overwrite the gradients of the others

    def begin_batch(self) -> None:
        """Require a new ``average_gradients`` for what the script assigns in the batch that begins."""
        if self._gradients.is_assigned:
            self._averaged.clear()

    def skip_batch(self) -> None:
        """Note the values that a batch without a backward pass or a step leaves, which a later one may add to."""
        if self._worker.num_workers > 1 and self._gradients.state.phase in (Phase.APPLIED, Phase.EMPTY):
            self._carried = {index for index, model in enumerate(self._models) if has_values(model.all_params)}

    def after_step(self, optimizer_index: int) -> None:
        """Require it for an optimizer's next gradient too."""
        self._averaged.discard(optimizer_index)

    def after_zero_grad(self, optimizer_index: int) -> None:
        """Record that the script has called an optimizer's ``zero_grad``."""
        self._averaged.discard(optimizer_index)
        self._carried.discard(optimizer_index)

    def after_reduce(self) -> None:
        if self._gradients.state.gradient.computed:
            self._carried.clear()
            if not self._gradients.is_assigned:
                self._averaged = set(range(len(self._models)))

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

    def _unaveraged_error(self) -> DataError:
        return DataError(
            f"cannot use the gradient at rank {self._worker.rank}: p.grad holds this worker's own values, which the"
            " script has assigned or changed; call optimizer.average_gradients() on all workers, right after the"
            " last assignment or backward pass of a step and before clipping"
        )
