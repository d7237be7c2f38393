"""The update on the workers: every member has the group's gradient, and the script's own optimizer steps with it.

Parameters keep their storage and are not sent. They are copied only to repair replicas (``replicas.py``).
"""

from __future__ import annotations

import contextlib
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from typing import Any

import torch

from hpcps.engine.gradient.group import GroupGradients
from hpcps.engine.gradient.hooks import StepHooks
from hpcps.engine.model.trained_model import State, TrainedModel
from hpcps.engine.reduce.reducer import Reducer
from hpcps.engine.state.serialization import pack_tree, unpack_tree
from hpcps.engine.update.replicas import Replicas
from hpcps.engine.update.state_transfer import StateTransfer
from hpcps.worker.columns import Fields
from hpcps.worker.context import WorkerContext

__all__ = ["WorkerUpdate"]


class WorkerUpdate:
    """The update that runs on the workers. `ServerUpdate` has the same methods for the steps.

    Args:
        worker: this worker.
        models: all models of the job.
        reducer: sums their gradients over the group.
        hooks: the hooks of the features, which push in every step.

    Attributes:
        transfer: converts the state to and from the shards of a checkpoint.
    """

    def __init__(
        self, worker: WorkerContext, models: Sequence[TrainedModel], reducer: Reducer, hooks: Sequence[StepHooks]
    ) -> None:
        self._worker = worker
        self._client = worker.client
        self._models = models
        self._hooks = hooks
        self.reducer = reducer
        self._replicas = Replicas(worker, models, reducer.params)
        self.transfer = StateTransfer(worker, models, reducer)

    def begin(self, *, params: bool = True) -> None:
        """Give all workers the first worker's optimizer state, and its parameters. Collective over the workers."""
        if self._worker.num_workers > 1:
            Replicas(self._worker, self._models, self.reducer.params, everyone=True).copy_from(params=params)
            self._replicas.note_step()

    def share_state(self) -> None:
        """Give all members of a new group the first one's optimizer state. Collective over the group."""
        self._replicas.restart_checks()
        if not self._is_alone:
            self._replicas.copy_from(params=False)

    @property
    def _is_alone(self) -> bool:
        return len(self._client.group.workers) == 1

    def facts(self) -> Fields:
        """Return the extra numbers for each summary."""
        if self._is_alone:
            return {}
        return {"options_digest": zlib.crc32(repr(self._options()).encode()), "checksum": self._replicas.due_checksum()}

    def apply(
        self, gradients: GroupGradients, optimizer_index: int, *, num_steps: int, run: Callable[[], object] | None
    ) -> float:
        """Step an optimizer with the group's gradient.

        Args:
            gradients: are reduced; `GroupSum.facts` has the members' `facts`.
            optimizer_index: the optimizer.
            num_steps: optimizer steps of this worker's script so far.
            run: steps the script's optimizer; None if all members skipped this batch.

        Returns: seconds that this worker waited for other ranks.
        """
        optimizer = self._models[optimizer_index].optimizer
        push = partial(self._push, optimizer_index, num_steps, gradients.share.frac)
        # The features take their gradients before the optimizer can see them, and the servers work while it steps.
        if not getattr(optimizer, "_optimizer_step_pre_hooks", None):
            return push() + self._update(gradients, optimizer_index, run)
        push_once = cache(push)

        def after_own_hooks(*_: object) -> None:  # those of the script may set the learning rate
            push_once()

        with optimizer.register_step_pre_hook(after_own_hooks):
            waited_s = self._update(gradients, optimizer_index, run)
        push_once()  # also without a step
        return waited_s

    def _push(self, optimizer_index: int, num_steps: int, share_frac: float) -> float:
        """Let the features push their part of the step, and return the seconds that this took."""
        began_s = time.monotonic()
        for hook in self._hooks:
            hook.push(optimizer_index, share_frac=share_frac, num_steps=num_steps)
        return time.monotonic() - began_s

    def _update(self, gradients: GroupGradients, optimizer_index: int, run: Callable[[], object] | None) -> float:
        """Step the script's optimizer on all members alike, and return the seconds spent waiting for them."""
        summed = gradients.state.last
        metrics = self._worker.metrics
        if run is None or summed.total_weight <= 0:
            return 0.0
        if self._is_alone:
            self._step(run)
            return 0.0
        began_s = time.monotonic()
        replicas = self._replicas
        replicas.before_step(summed.facts["checksum"])
        self._after_repair()
        have_other_options = len(set(summed.facts["options_digest"].tolist())) > 1
        with self._options_of(summed.lead) if have_other_options else contextlib.nullcontext():
            waited_s = time.monotonic() - began_s
            metrics.resume()  # the step is compute time, and takes longer on a slower device
            self._step(run)
            metrics.pause()
            began_s = time.monotonic()
        if replicas.have_diverged and replicas.differ():
            replicas.repair()
        replicas.note_step()
        return waited_s + time.monotonic() - began_s

    def state_of(self, model: TrainedModel) -> State:
        """Return the optimizer's state, without running its hooks. Not collective."""
        return model.own_state()

    def state_dict(self, model: TrainedModel) -> dict[str, Any]:
        """Return the optimizer's ``state_dict``. Not collective."""
        return model.optimizer.state_dict()

    def prepare_load(self, model: TrainedModel, state: State) -> Callable[[], None] | None:
        """Return the collective call that distributes the state that the first worker's optimizer loaded, if any."""
        return None if self._is_alone else partial(self._replicas.copy_from, params=False)

    def settle(self) -> None:
        """Nothing is in flight between two steps."""

    def finish(self) -> None:
        """Give all workers the same final parameters. Collective over the workers."""
        if len(self._client.grouping.groups) == 1:
            # After a mistake of the script, another member may still be in a reduction on the group's communicator.
            self._client.wait_for_workers("the other workers to end training")
        if not self._is_alone and self._replicas.differ():
            self._replicas.copy_from()

    def _after_repair(self) -> None:
        """Run on all members before a step."""

    def _step(self, run: Callable[[], object]) -> None:
        began_s = time.monotonic()
        run()
        self._client.channel.timeline.add("apply", began_s, what="the optimizer step")

    def _options(self) -> list[dict[str, Any]]:
        """Return the scalar hyperparameters of all parameter groups, which a scheduler may change."""
        return [
            {
                name: float(value) if isinstance(value, torch.Tensor) else value
                for name, value in group.items()
                if _is_option(value)
            }
            for model in self._models
            for group in model.param_groups
        ]

    @contextlib.contextmanager
    def _options_of(self, lead: int) -> Iterator[None]:
        """Use the ``lead`` worker's hyperparameters: a scheduler may follow each worker's own loss. Collective."""
        groups = [group for model in self._models for group in model.param_groups]
        own = self._options()
        theirs = unpack_tree(self._client.broadcast_bytes(pack_tree(own), source=lead, everyone=False))
        replaced = [
            (group, name, group[name], value)
            for group, mine, other in zip(groups, own, theirs, strict=True)
            for name, value in other.items()
            if name in mine and mine[name] != value
        ]
        for group, name, before, value in replaced:
            group[name] = _like(before, value)
        try:
            yield
        finally:
            for group, name, before, value in replaced:
                if group[name] == _like(before, value):  # or the optimizer itself has changed it
                    group[name] = before


def _is_option(value: object) -> bool:
    if isinstance(value, tuple):
        return all(isinstance(each, int | float) for each in value)
    return isinstance(value, int | float) or (isinstance(value, torch.Tensor) and value.dim() == 0)


def _like(own: Any, number: Any) -> Any:
    return torch.full_like(own, number) if isinstance(own, torch.Tensor) else number
