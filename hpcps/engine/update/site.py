"""Holds a job's update, on the workers or on the servers as `place_optimizer` decides when an optimizer is wrapped.

The place never changes during a run. On the workers, the update makes local steps while there are several groups.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Any

import torch

from hpcps.core.events import OptimizerEvent
from hpcps.core.layout import TensorSpec
from hpcps.engine.device.devices import available_memory
from hpcps.engine.gradient.hooks import StepHooks
from hpcps.engine.model.portability import check_not_shared, for_servers
from hpcps.engine.model.trained_model import TrainedModel
from hpcps.engine.reduce.chunk_reducer import ChunkReducer
from hpcps.engine.reduce.reducer import LocalReducer, Reducer
from hpcps.engine.update.local_steps import LocalUpdate
from hpcps.engine.update.on_servers import ServerUpdate
from hpcps.engine.update.on_workers import WorkerUpdate
from hpcps.engine.update.remote_state import RemoteState
from hpcps.errors import ConfigError
from hpcps.policy.optimizer_place import OptimizerFacts, place_optimizer
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.worker.context import WorkerContext
from hpcps.worker.exchange import GroupExchange
from hpcps.worker.paths import choose_push_path, survey_links, warn_of_fast_links

__all__ = ["UpdateSite"]

_FIRST_COPIES = 3
"""Model-sized buffers that must fit at the start, besides the optimizer state: the gradient buffer, autograd's
gradients, and the temporaries of the optimizer step.
"""


@dataclass(eq=False, repr=False)
class UpdateSite:
    """Where one worker's update runs. Every method that replaces the update is collective over the workers.

    Args:
        worker: this worker.
        models: all models of the job.
        specs: their parameters.
        facts: the input of `place_optimizer`.
        hooks: the hooks of the features, for the update.

    Raises:
        ConfigError: the job needs servers that cannot run an optimizer, or the settings are contradictory.
    """

    update: WorkerUpdate | ServerUpdate = field(init=False)

    worker: WorkerContext
    models: Sequence[TrainedModel]
    specs: Sequence[TensorSpec]
    _: KW_ONLY
    facts: OptimizerFacts
    hooks: Sequence[StepHooks]

    def __post_init__(self) -> None:
        self._client = self.worker.client
        self._place = place_optimizer(self.worker.config, self.facts)
        for model in self.models:
            if model.refusal is not None and self.on_servers:
                raise ConfigError(
                    f"{model.refusal}. Workers have no such limit, but this job needs the servers:"
                    f" {self._place.reason}{self._place.remedy}"
                )
        if self._place.steps_locally:
            check_not_shared(self.models, "merge the local steps of several groups", "; or try --sync-mode sync")
        self._has_chosen_transport = False
        self.saved_group: tuple[Sequence[int], Sequence[Mapping[str, Any]]] = (), ()
        """Until the first step after a resume: the members and the optimizer states of this worker's last group."""

    @property
    def has_fixed_layout(self) -> bool:
        """True if the servers update or merge every trained parameter, so that none can be added."""
        return self.on_servers or self._place.steps_locally

    @property
    def may_push_gradients(self) -> bool:
        """True unless the job has local steps, whose pushes are exact before every regrouping."""
        return not self._place.steps_locally

    @property
    def on_servers(self) -> bool:
        """True if the servers run the optimizers."""
        return self._place.on_servers

    @property
    def local(self) -> LocalUpdate | None:
        """The update, while it makes local steps."""
        return self.update if isinstance(self.update, LocalUpdate) else None

    @property
    def server_reason(self) -> str:
        """Why the job `has_fixed_layout`, for errors."""
        return self._place.reason if self._place.on_servers else "hybrid mode may form several groups"

    def begin(self) -> None:
        """Start from the first worker's parameters and optimizer state, once the shard layout is registered."""
        if self.worker.config.sync_mode == "hybrid" or self._place.steps_locally:
            survey_links(self._client)
        warn_of_fast_links(self._client)
        self._check_memory()
        if self.on_servers:
            self._choose_transport()
            self.update = update = ServerUpdate(self.worker, self.models, self.specs, self.hooks)
            update.begin()
        else:
            self._worker_update().begin()
            if len(self._client.grouping.groups) > 1:
                self._local_update().enter_group()
        model_bytes = sum(param.nbytes for model in self.models for param in model.params)
        on = "servers" if self.on_servers else "workers"
        self._client.report(OptimizerEvent(on=on, reason=self._place.reason, model_bytes=model_bytes))
        if self.worker.config.wants_local_steps:
            self._client.report_local_steps(is_supported=self._place.steps_locally)

    def close(self) -> None:
        """Give the optimizers their own ``state`` back, also after an error."""
        for state in self._remote_states:
            state.detach()

    def check_can_add(self, what: str, remedy: str) -> None:
        """Raise `ConfigError` unless parameters can be added."""
        if self.has_fixed_layout:
            raise ConfigError(
                f"cannot {what}: the servers hold the tensors that the optimizer was made with ({self.server_reason});"
                f" {remedy}"
            )

    def regroup(self, assignment: BatchAssignment) -> None:
        """Leave the present groups, and start stepping in those that an assignment names."""
        if isinstance(self.update, ServerUpdate):
            self.update.leave_group()
        elif self.local or (len(assignment.groups) > 1 and self._place.steps_locally):
            self.update.finish()
            self._level_clocks()
        self._client.adopt(assignment, refresh=self._refresh, has_residuals=self.may_push_gradients)
        self.enter_group()

    def enter_group(self) -> None:
        """Start stepping in the new groups."""
        if self._place.steps_locally and len(self._client.grouping.groups) > 1:
            members, states = self.saved_group
            self._local_update().enter_group(states if tuple(members) == self._client.group.workers else ())
        elif isinstance(self.update, LocalUpdate):
            self.update = WorkerUpdate(self.worker, self.models, self.update.reducer, self.hooks)
            self.update.share_state()

    def detach_states(self) -> None:
        """Give the optimizers their own ``state`` back, before the servers' state is loaded into it."""
        for state in self._remote_states:
            state.expire()
        self.close()

    # --- internals -------------------------------------------------------------------------------------

    def _refresh(self) -> None:
        """Pull the latest values that the servers update, once all pushes of the old groups are applied."""
        for hook in self.hooks:
            hook.invalidate()
        if isinstance(self.update, ServerUpdate):
            self.update.refresh()
        for hook in self.hooks:
            hook.after_refresh()

    def _level_clocks(self) -> None:
        """Advance ``job.clock`` to that of the group with the most steps."""
        own = self.worker.metrics.num_steps + self._client.num_skipped_steps
        self._client.num_skipped_steps += int(self._client.gather([own], "the other workers to regroup").max()) - own

    def _local_update(self) -> LocalUpdate:
        if not isinstance(self.update, LocalUpdate):
            if isinstance(self.update.reducer, ChunkReducer):
                self.update.reducer.drop_residuals()  # those of gradients cannot be added to a change
            self._choose_transport()
            self.update = LocalUpdate(self.worker, self.models, self.update.reducer, self.hooks)
        return self.update

    def _choose_transport(self) -> None:
        if not (self._has_chosen_transport or self.facts.is_embedded):
            self._has_chosen_transport = True
            choose_push_path(self._client)

    @property
    def _remote_states(self) -> Sequence[RemoteState]:
        return self.update.states if isinstance(self.update, ServerUpdate) else ()

    def _worker_update(self) -> WorkerUpdate:
        params = [param for model in self.models for param in model.params]
        reducer: Reducer = LocalReducer(params, self._client)
        if self.worker.num_workers > 1:
            # With several optimizers, as in a GAN, a gradient that no step uses would enter a residual.
            may_compress = len(self.models) == 1 or bool(self.worker.config.compression.rules)
            codecs = [each.codec if may_compress else "none" for each in self.specs]
            reducer = ChunkReducer(params, codecs, self._client, GroupExchange(self._client))
        self.update = update = WorkerUpdate(self.worker, self.models, reducer, self.hooks)
        return update

    def _check_memory(self) -> None:
        """Choose the servers if some worker lacks the memory for the optimizer state, and the settings allow it."""
        if self.on_servers or not any(model.num_moments for model in self.models):
            return
        place = place_optimizer(self.worker.config, dataclasses.replace(self.facts, lacks_memory=True))
        if place.on_servers:
            fits = self._client.gather([self._state_fits()], "the other workers to check their memory")
            if not fits.all() and self._servers_can_train():
                self._place = place

    def _servers_can_train(self) -> bool:
        """Return True if the servers can train the models with the shard layout that they have."""
        ported = [for_servers(model, self.models, self._client) for model in self.models]
        return all(
            new.refusal is None and new.rule.numbers == old.rule.numbers
            for new, old in zip(ported, self.models, strict=True)
        )

    def _state_fits(self) -> bool:
        """Return whether this worker has the memory for a step. The activations of a batch are not known yet."""
        needs: dict[torch.device, int] = {}
        for model in self.models:
            for param in model.params:
                copies = model.num_moments * (param not in model.optimizer.state) + _FIRST_COPIES
                needs[param.device] = needs.get(param.device, 0) + copies * param.nbytes
                if param.is_cpu and self.worker.config.checkpoint.is_on:  # this worker's part of a checkpoint's copy
                    needs[param.device] += (1 + model.num_moments) * param.nbytes // self.worker.num_workers
        spares = {device: available_memory(device, self._client.free_memory, at_peak=False) for device in needs}
        return all(spare is None or not needs[device] or spare >= needs[device] for device, spare in spares.items())
