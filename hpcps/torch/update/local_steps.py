"""The update of local steps: each group steps the script's optimizer, and a `Merger` joins their results."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from hpcps.core.layout import TensorSpec
from hpcps.torch.gradient.group import GroupGradients
from hpcps.torch.gradient.hooks import StepHooks
from hpcps.torch.model.shard_parameters import ShardParameters
from hpcps.torch.model.trained_model import State, TrainedModel
from hpcps.torch.reduce.shard_reducer import group_reducer
from hpcps.torch.update.on_workers import WorkerUpdate
from hpcps.worker.context import WorkerContext
from hpcps.worker.merger import Merger

__all__ = ["LocalUpdate"]

logger = logging.getLogger(__name__)

_FIRST_COUNT = 3
"""The first column of `Merger.count_arrived` in a summary row: behind the step count and `WorkerUpdate.facts`."""


class LocalUpdate(WorkerUpdate):
    """The `Update` of one worker. Construction is collective over the workers, whose parameters must be equal.

    Args:
        worker: this worker.
        models: all models of the job.
        specs: their parameters.
        hooks: the hooks of the features, which push in every step.

    Attributes:
        merger: exchanges the group's changes.
    """

    def __init__(
        self,
        worker: WorkerContext,
        models: Sequence[TrainedModel],
        specs: Sequence[TensorSpec],
        hooks: Sequence[StepHooks],
    ) -> None:
        params = [param for model in models for param in model.params]
        super().__init__(worker, models, group_reducer(worker, params, specs), hooks)
        parameters = ShardParameters(params, lambda: [model.optimizer for model in models])
        self.merger = Merger(worker.client, parameters, num_optimizers=len(models))

    def enter_group(self, states: Sequence[Mapping[str, Any]] = ()) -> None:
        """Start stepping in a new group, with its first member's optimizer state. Collective over the group.

        Args:
            states: what `describe_state` has returned for this group in an earlier attempt.
        """
        for model, saved in zip(self._models, states, strict=False):
            model.load_state(saved["state"], {name: value for name, value in saved.items() if name != "state"})
        self.share_state()
        self.merger.begin_generation()

    def describe_state(self) -> list[dict[str, Any]]:
        """Return the group's optimizer state for a checkpoint."""
        states = [model.optimizer.state_dict() for model in self._models]
        return [{name: value for name, value in each.items() if name != "param_groups"} for each in states]

    def facts(self) -> list[float]:
        return [*(super().facts() or [0.0, 0.0]), *self.merger.count_arrived()]

    def apply(
        self, gradients: GroupGradients, optimizer_index: int, *, num_steps: int, run: Callable[[], object] | None
    ) -> float:
        waited_s = super().apply(gradients, optimizer_index, num_steps=num_steps, run=run)
        summed = gradients.state.last
        return waited_s + self.merger.after_step(
            optimizer_index,
            weight=summed.step_weight,
            batch_frac=self._worker.batch_frac,
            num_arrived=int(summed.rows[:, _FIRST_COUNT + optimizer_index].min()),
        )

    def prepare_load(self, model: TrainedModel, state: State) -> Callable[[], None] | None:
        return lambda: self.begin(params=False)

    def finish(self) -> None:
        """Merge the groups. As in sync mode, weights that the script has loaded on the first worker replace all."""
        has_replaced = self.merger.find_replaced()
        if has_replaced[0] and not has_replaced.all():
            self.begin()
        else:
            super().finish()
        self.merger.merge()

    def close(self) -> None:
        """Stop pushing, and warn if the script's model is not the merged one."""
        self.merger.end_pushes()
        if self.merger.has_stepped and self._worker.worker_index == 0:
            logger.warning(
                "the job ends without a merge, so each group keeps its own parameters; call job.finish() on all workers"
                " after the last step (job.epochs calls it after the last epoch)"
            )
