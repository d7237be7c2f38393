"""The update of local steps: each group steps the script's optimizer, and a `Merger` joins their results."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

from hpcps.core.events import ScriptEvent
from hpcps.engine.gradient.group import GroupGradients
from hpcps.engine.gradient.hooks import StepHooks
from hpcps.engine.intercept.optimizer_hooks import steps_as_torch
from hpcps.engine.model.buffers import BufferSync
from hpcps.engine.model.shard_parameters import ShardParameters
from hpcps.engine.model.trained_model import State, TrainedModel
from hpcps.engine.reduce.reducer import Reducer
from hpcps.engine.update.derived_state import DerivedState, is_whole
from hpcps.engine.update.on_workers import WorkerUpdate
from hpcps.worker.columns import Fields
from hpcps.worker.context import WorkerContext
from hpcps.worker.merger import Merger

__all__ = ["LocalUpdate"]

logger = logging.getLogger(__name__)

_FRAC_STEPS = 16
"""Steps over which the group's fraction of the batch is averaged: an epoch's last batch is split differently."""
_OWN_STATE = "groups merge the model, but not optimizer state or unregistered values from weights or gradients"


class LocalUpdate(WorkerUpdate):
    """The update of one worker. Construction is collective over the workers, whose parameters must be equal.

    Args:
        worker: this worker.
        models: all models of the job.
        reducer: sums their gradients over the group.
        hooks: the hooks of the features, which push in every step.

    Attributes:
        merger: exchanges the group's changes.
        may_be_behind: the group has left a loop early since the last merge, and others may have made more steps.
    """

    def __init__(
        self,
        worker: WorkerContext,
        models: Sequence[TrainedModel],
        reducer: Reducer,
        hooks: Sequence[StepHooks],
    ) -> None:
        params = [param for model in models for param in model.params]
        super().__init__(worker, models, reducer, hooks)
        parameters = ShardParameters(params, lambda: [model.optimizer for model in models])
        self.merger = Merger(worker.client, parameters, num_optimizers=len(models))
        untrained = BufferSync(torch.nn.ModuleList([model.module for model in models]), params, worker)
        self._derived = DerivedState(worker, params, untrained=lambda: untrained.tensors, may_merge=self._is_derived)
        worker.client.report(ScriptEvent(text=_OWN_STATE))
        self.may_be_behind = False
        self._batch_frac = 0.0
        self._num_dropped = worker.client.num_dropped
        self._batches: list[object] = []
        """Those with a reduction since the last step."""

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

    def facts(self) -> Fields:
        if not self._batches or self._batches[-1] is not self._worker.batch.assignment:
            self._batches.append(self._worker.batch.assignment)
        num_skipped = min(len(self._batches) - 1, self._client.num_dropped - self._num_dropped)
        return {**super().facts(), "num_skipped": num_skipped, "num_arrived": self.merger.count_arrived()}

    def apply(
        self, gradients: GroupGradients, optimizer_index: int, *, num_steps: int, run: Callable[[], object] | None
    ) -> float:
        summed = gradients.state.last
        self._batches.clear()
        self._num_dropped = self._client.num_dropped
        if self._is_alone or summed.total_weight <= 0:
            self.merger.find_writes()
        waited_s = super().apply(gradients, optimizer_index, num_steps=num_steps, run=run)
        self.merger.note_step()
        self._batch_frac += (self._worker.batch_frac - self._batch_frac) / _FRAC_STEPS
        return waited_s + self.merger.after_step(
            optimizer_index,
            weight=gradients.share.weight / gradients.share.num_samples,
            batch_frac=gradients.share.frac,
            size=gradients.share.num_samples if summed.is_sum else 1,
            num_arrived=int(summed.facts["num_arrived"][:, optimizer_index].min()),
            num_missed=int(summed.facts["num_skipped"].max()),
        )

    def prepare_load(self, model: TrainedModel, state: State) -> Callable[[], None] | None:
        return lambda: self.begin(params=False)

    def before_collective(self) -> None:
        """Let the groups that are still in a loop finish it without this one."""
        if self.may_be_behind and not any(epoch.trains for epoch in self._worker.batch.open_epochs):
            self.merger.end_pushes()

    def flush(self) -> None:
        """Give the servers the merged model, for a checkpoint. Collective over the workers."""
        self._level_replicas()
        if all(steps_as_torch(model.optimizer) for model in self._models):
            self.merger.flush()
        else:  # its state may hold a copy of the parameters, which must equal the saved ones
            self.merger.merge()
        self._derived.merge(self._batch_frac)

    def finish(self) -> None:
        """Merge the groups."""
        self._level_replicas()
        self.merger.merge()
        self.may_be_behind = False
        self._derived.merge(self._batch_frac)

    def close(self, *, is_interrupted: bool) -> None:
        """Stop pushing, and warn if a script that has run to its end lacks the merged model."""
        self.merger.end_pushes()
        if self.merger.has_stepped and not is_interrupted and self._worker.worker_index == 0:
            logger.warning(
                "the job ends without a merge, so each group keeps its own parameters; call job.finish() on all workers"
                " after the last step (job.epochs calls it after the last epoch)"
            )

    def _after_repair(self) -> None:
        self.merger.find_writes()

    def _level_replicas(self) -> None:
        """As in sync mode, weights that the script has loaded on the first worker replace all."""
        if self.may_be_behind:
            self.merger.end_pushes()
        if self.merger.find_replaced()[0]:
            self.begin()
        else:
            super().finish()

    def _is_derived(self, tensor: torch.Tensor) -> bool:
        """``data.buffers`` merges the buffers, but the mean of the groups' masks would be no mask."""
        if isinstance(tensor, torch.nn.Parameter):
            return True
        return self._worker.config.data.buffers == "mean" and tensor.dim() > 1 and is_whole(tensor)
