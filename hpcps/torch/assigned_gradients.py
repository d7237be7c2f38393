"""Gradients that a script puts into ``p.grad`` itself, for example from ``torch.autograd.grad``.

No hook sees them, so the group reduces them when they are first used: by a step, or by clipping.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from hpcps.errors import DataError
from hpcps.torch.gradients import GroupGradients
from hpcps.torch.sharded_gradient import ShardedGradient
from hpcps.torch.trained_model import TrainedModel
from hpcps.worker.step_state import Phase

__all__ = ["AssignedGradients"]


class AssignedGradients:
    """Finds the assigned gradients of a job's ``models``."""

    def __init__(self, gradients: GroupGradients, models: Sequence[TrainedModel]) -> None:
        self._gradients = gradients
        self._models = models

    def take(self, model: TrainedModel) -> None:
        """Begin a gradient from ``p.grad`` if a model's optimizer needs one that no backward pass has provided."""
        gradients, state = self._gradients, self._gradients.state
        if state.phase is Phase.REDUCED or state.can_apply(self._models.index(model)):
            is_assigned = self._adds_to_reduced(model)
        else:
            made_none = state.phase is Phase.APPLIED or not (state.gradient.computed or state.is_lost)
            is_assigned = made_none and any(_is_full(param.grad) for param in model.all_params)
        if is_assigned and model.sharded:
            raise DataError(
                "cannot use gradients that the script has assigned to p.grad with gradients='sharded'; pass"
                " gradients='replicated'"
            )
        if is_assigned:
            gradients.begin_assigned()

    def before_clip(self, tensors: list[torch.Tensor]) -> list[torch.Tensor]:
        """Return the tensors that torch is about to clip, with the group's gradient in place of each assigned one."""
        gradients, state = self._gradients, self._gradients.state
        if not state.syncs or (state.phase is Phase.REDUCED and self._is_complete()) or state.phase is Phase.BACKWARD:
            return tensors
        params = gradients.reducer.params
        owners = {id(param.grad): index for index, param in enumerate(params) if param.grad is not None}
        indices = [owners.get(id(each)) for each in tensors]
        new = {id(params[index]) for index in indices if index is not None and not gradients.is_exposed(index)}
        for model in self._models if new else ():
            if not new.isdisjoint(map(id, model.all_params)) and not gradients.abort_failed_backward():
                self.take(model)
        if not (gradients.is_assigned and state.phase is Phase.LOCAL):
            return tensors
        gradients.finish_backward()
        pooled = [None if index is None else params[index].grad for index in indices]
        return [own if each is None else each for own, each in zip(tensors, pooled, strict=True)]

    def _is_complete(self) -> bool:
        """Whether a backward pass has given every parameter its part of the reduced gradient."""
        return not self._gradients.is_assigned and all(self._gradients.present)

    def _adds_to_reduced(self, model: TrainedModel) -> bool:
        """Whether the script has set a ``p.grad`` that it cannot have derived from the reduced gradient."""
        gradients, state = self._gradients, self._gradients.state
        if self._is_complete() or state.last.is_partial:  # members without samples wait for the step
            return False
        own, may_be_stale = set(map(id, model.all_params)), gradients.is_assigned and not state.sums_loss
        return any(
            id(param) in own and _is_full(param.grad) and not gradients.is_exposed(index)
            for index, (param, present) in enumerate(zip(gradients.reducer.params, gradients.present, strict=False))
            if may_be_stale or not present
        )


def _is_full(gradient: torch.Tensor | None) -> bool:
    return gradient is not None and not isinstance(gradient, ShardedGradient)
