"""Holds a job's `Update`, and moves it between workers and servers as `place_optimizer` decides.

It changes when the number of groups does, or when the first step shows that a worker lacks memory.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Any

import torch

from hpcps.core.events import OptimizerEvent
from hpcps.core.layout import TensorSpec
from hpcps.errors import ConfigError
from hpcps.policy.optimizer_place import OptimizerFacts, place_optimizer
from hpcps.torch.device.devices import available_memory
from hpcps.torch.gradient.group import GroupGradients
from hpcps.torch.gradient.hooks import StepHooks
from hpcps.torch.model.portability import check_not_shared, for_servers
from hpcps.torch.model.trained_model import TrainedModel
from hpcps.torch.reduce.chunk_reducer import ChunkReducer
from hpcps.torch.reduce.libraries import choose_native_reduction
from hpcps.torch.reduce.reducer import LocalReducer, Reducer
from hpcps.torch.update.base import Update
from hpcps.torch.update.local_steps import LocalUpdate
from hpcps.torch.update.offloaded_state import OffloadedState
from hpcps.torch.update.on_servers import ServerUpdate
from hpcps.torch.update.on_workers import WorkerUpdate
from hpcps.torch.update.remote_state import RemoteState
from hpcps.worker.context import WorkerContext
from hpcps.worker.exchange import GroupExchange
from hpcps.worker.path_trials import (
    choose_push_transport,
    choose_shard_sums,
    spans_hosts,
    survey_links,
)

__all__ = ["UpdateSite"]

_FIRST_COPIES = 3
"""Model-sized buffers that must fit at the start, besides the optimizer state: the gradient buffer, autograd's
gradients, and the temporaries of the optimizer step.
"""


@dataclass(eq=False, repr=False)
class UpdateSite:
    """Where one worker's update runs. Every method that moves the update is collective over the workers.

    Args:
        worker: this worker.
        models: all models of the job.
        specs: their parameters.
        facts: the input of `place_optimizer`.
        hooks: the hooks of the features, for the update.

    Raises:
        ConfigError: the job needs servers that cannot run an optimizer, or the settings are contradictory.
    """

    update: Update = field(init=False)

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
            if model.refusal is not None and self._place.needs_servers:
                remedy = "; try --sync-mode sync" if self._place.follows_groups else ""
                raise ConfigError(
                    f"{model.refusal}. Workers have no such limit, but this job needs the servers:"
                    f" {self.server_reason}{remedy}"
                )
        if self._place.steps_locally:
            check_not_shared(self.models)
        self._on_servers: ServerUpdate | None = None
        self._has_chosen_transport = False
        self.saved_group: tuple[Sequence[int], Sequence[Mapping[str, Any]]] = (), ()
        """Until the first step after a resume: the members and the optimizer states of this worker's last group."""
        self._exchange: GroupExchange | None = None
        if "workers" not in self._client.restored_reductions:
            self._client.reductions.pop("workers", None)  # a further optimizer makes the gradient larger
        self._returns = False
        """The next generation is a single group, whose members take the optimizer back."""
        self._num_unchecked = 0
        """Optimizer steps until the workers check their memory."""
        self._fits = True
        self._chosen_for: set[str] = set()
        """The places of the optimizer for which a reduction has been chosen."""
        self._offloaded = OffloadedState(self.models)
        self.lacks_memory = False
        """The optimizer is on the servers because a worker lacks memory."""

    @property
    def needs_servers(self) -> bool:
        """True if the servers must be able to run the optimizers."""
        return self._place.needs_servers

    @property
    def has_fixed_layout(self) -> bool:
        """True if the servers may have to update every trained parameter, so that none can be added."""
        return self._place.needs_servers or self._place.steps_locally

    @property
    def may_push_gradients(self) -> bool:
        """True unless the job has local steps, whose pushes are exact before every regrouping."""
        return not self._place.steps_locally

    @property
    def on_servers(self) -> bool:
        """True while the servers run the optimizers."""
        return self.update is self._on_servers

    @property
    def server_reason(self) -> str:
        """Why the job `has_fixed_layout`, for errors."""
        return self._place.reason if self._place.on_servers else "hybrid mode may form several groups"

    def begin(self) -> None:
        """Start from the first worker's parameters and optimizer state, once the shard layout is registered."""
        if self.worker.config.sync_mode == "hybrid" or self._place.steps_locally:
            survey_links(self._client)
        if self._may_lack_memory() and not self._all(self._state_fits(beside_batch=False)) and self._can_move():
            self._note_low_memory()
        is_split = len(self._client.grouping.groups) > 1
        if self._place.on_servers or (is_split and self._place.follows_groups):
            self.update = update = self._server_update()
            update.begin()
            self._attach_states()
        else:
            self._worker_update().begin()
            if is_split:
                self._local_update().enter_group()
            self.note_state()
        self._report(self._place.reason)
        if self.worker.config.sync_mode != "async":
            self._choose_reduction()

    def note_state(self, *, has_fitted: bool = False) -> None:
        """Offload newly loaded optimizer state during the first batch, unless it is known to have fitted beside one."""
        if has_fitted:
            self._offloaded.restore()
        elif not self.on_servers and self._num_unchecked == len(self.models) and self._may_lack_memory():
            self._offloaded.offload(self._client.free_memory())

    def close(self) -> None:
        """Restore offloaded state, in case the job ends without a step."""
        if self._on_servers is not None:
            self._on_servers.close()
        self._offloaded.restore()

    def assume_low_memory(self, gradients: GroupGradients) -> None:
        """Move to the servers without a trial, because the state is known not to fit beside a batch."""
        if self._may_lack_memory():
            self._note_low_memory()
            if not self.on_servers:
                self.update = self._server_update()
                gradients.use_reducer(self.update.reducer)
                self._attach_states()
                self._report(self._place.reason)
                self._choose_reduction()

    def check_can_add(self, what: str, remedy: str) -> None:
        """Raise `ConfigError` unless parameters can be added."""
        if self.has_fixed_layout:
            raise ConfigError(
                f"cannot {what}: the servers hold the tensors that the optimizer was made with ({self.server_reason});"
                f" {remedy}"
            )

    def before_step(self) -> None:
        """Check the memory before the first step on the workers, when a batch's peak is known and no state exists."""
        if self._num_unchecked == len(self.models) and self._may_lack_memory():
            self._fits = self._state_fits(beside_batch=True)
        self._offloaded.restore()
        self.saved_group = (), ()

    def after_step(self, gradients: GroupGradients) -> None:
        """After the first step, which had no batch in memory, move to the servers if the next batch would not fit."""
        self._num_unchecked -= 1
        if self._num_unchecked or self.on_servers:
            return
        self.worker.metrics.reset_memory_peaks()
        is_registered = len(gradients.reducer.params) == len(self.specs)
        if self._may_lack_memory() and is_registered and not self._all(self._fits) and self._can_move():
            self._note_low_memory()
            self._move_to_servers(gradients, self._place.reason)
            self._client.wait_for_workers("the servers to take the optimizer state")
            self.refresh()
            self._choose_reduction()

    def leave_group(self, num_groups: int, gradients: GroupGradients, *, stays: bool) -> None:
        """Prepare for a new generation of ``num_groups`` groups."""
        if isinstance(self.update, LocalUpdate) or (num_groups > 1 and self._place.steps_locally):
            self._offloaded.restore()
            self.update.finish()
            self._level_clocks()
        elif num_groups > 1 and not self.on_servers:
            self._move_to_servers(gradients, f"there are {num_groups} groups")
        self._returns = num_groups == 1 and not stays and self.on_servers and self._place.follows_groups

    def refresh(self) -> None:
        """Pull the latest parameters if the servers run the optimizer, once all pushes are applied."""
        if self._on_servers is not None and self.on_servers:
            self._on_servers.refresh()

    def enter_group(self, gradients: GroupGradients) -> None:
        """Take the optimizer back if the workers are one group again and have the memory."""
        if self._place.steps_locally:
            self._enter_local_group(gradients)
        elif self._returns and (not self._may_lack_memory() or self._all(self._state_fits(beside_batch=False))):
            self.detach_states()
            self._worker_update().take_over()
            gradients.use_reducer(self.update.reducer)
            self._report("the workers are one group again")
        self._returns = False
        self._choose_reduction()

    def detach_states(self) -> None:
        """Give the optimizers their own ``state`` back, before the servers' state is loaded into it."""
        for state in self._server_update().states if self.on_servers else ():
            state.check_unchanged()
            state.detach()

    def flush(self) -> None:
        """With local steps, let the servers apply all that the group has changed. Collective over the workers."""
        if isinstance(self.update, LocalUpdate):
            self.update.flush()

    def leave_loop(self) -> None:
        """Run when the script has left a training loop early."""
        if isinstance(self.update, LocalUpdate):
            self.update.may_be_behind = True

    def before_collective(self) -> None:
        """Run before the script waits for all workers."""
        if isinstance(self.update, LocalUpdate):
            self.update.before_collective()

    def before_close(self, *, is_interrupted: bool) -> None:
        """Run before the worker leaves the job."""
        if isinstance(self.update, LocalUpdate):
            self.update.close(is_interrupted=is_interrupted)

    # --- internals -------------------------------------------------------------------------------------

    def _enter_local_group(self, gradients: GroupGradients) -> None:
        before = self.update
        if len(self._client.grouping.groups) > 1:
            members, states = self.saved_group
            self._local_update().enter_group(states if tuple(members) == self._client.group.workers else ())
        elif isinstance(before, LocalUpdate):
            self._worker_update().share_state()
        if self.update is not before:
            gradients.use_reducer(self.update.reducer)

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
            choose_push_transport(self._client)

    def _note_low_memory(self) -> None:
        self.lacks_memory = True
        self._place = place_optimizer(self.worker.config, dataclasses.replace(self.facts, lacks_memory=True))

    def _attach_states(self) -> None:
        for model, state in zip(self.models, self._server_update().states, strict=True):
            model.optimizer.state.clear()
            state.attach()

    def _choose_reduction(self, place: str = "") -> None:
        """Run the trial of reduction methods once per place of the optimizer, in the first generation that needs it."""
        client = self._client
        place = place or ("servers" if self.on_servers else "workers")
        if len(client.grouping.groups) == self.worker.num_workers or place in client.reductions:
            return
        if place in self._chosen_for and not spans_hosts(client):
            return
        self._chosen_for.add(place)
        if self.facts.is_sharded:
            choose_shard_sums(client, self._model_bytes, all_members=False)
        else:
            choose_native_reduction(client, [param for model in self.models for param in model.params], place=place)

    @property
    def _model_bytes(self) -> int:
        return sum(param.nbytes for model in self.models for param in model.params)

    def _server_update(self) -> ServerUpdate:
        if self._on_servers is None:
            self._choose_transport()
            self._on_servers = ServerUpdate(self.worker, self.models, self.specs, self.hooks)
        return self._on_servers

    def _worker_update(self) -> WorkerUpdate:
        params = [param for model in self.models for param in model.params]
        reducer: Reducer = LocalReducer(params, self._client)
        if self.worker.num_workers > 1:
            self._choose_reduction("workers")
            self._exchange = self._exchange or GroupExchange(self._client)
            reducer = ChunkReducer(params, [each.codec for each in self.specs], self._client, self._exchange)
        self.update = update = WorkerUpdate(self.worker, self.models, reducer, self.hooks)
        self._num_unchecked = len(self.models)
        return update

    def _move_to_servers(self, gradients: GroupGradients, reason: str) -> None:
        assert isinstance(self.update, WorkerUpdate)
        if isinstance(self.update, LocalUpdate):
            self.update.finish()
            self.update.merger.end_changes()
            self.update.begin(params=False)
        self.update.hand_over()
        self.update = self._server_update()
        gradients.use_reducer(self.update.reducer)
        self._attach_states()
        self._report(reason)

    def _may_lack_memory(self) -> bool:
        """Return True if a lack of worker memory would move the optimizer to the servers."""
        is_free = self.worker.config.optimizer_on == "auto" and self.facts.is_portable and not self.facts.is_embedded
        may_work = not self._place.on_servers or self._place.follows_groups
        may_work &= not (self._place.steps_locally and self.worker.config.fixed_period)
        return is_free and may_work and any(model.num_moments for model in self.models)

    def _can_move(self) -> bool:
        """Return True if the servers can train the models with the shard layout that they have."""
        ported = [for_servers(model, self.models, self._client) for model in self.models]
        return all(
            new.refusal is None and new.rule.numbers == old.rule.numbers
            for new, old in zip(ported, self.models, strict=True)
        )

    def _state_fits(self, *, beside_batch: bool) -> bool:
        """Return whether the optimizer state fits on this worker: for a first step, or beside the last batch's peak."""
        needs: dict[torch.device, int] = {}
        for model in self.models:
            for param in model.params:
                lacks_state = isinstance(model.optimizer.state, RemoteState) or param not in model.optimizer.state
                copies = model.num_moments * lacks_state + (0 if beside_batch else _FIRST_COPIES)
                needs[param.device] = needs.get(param.device, 0) + copies * param.nbytes
                if param.is_cpu and self.worker.config.checkpoint.is_on:  # this worker's part of a checkpoint's copy
                    needs[param.device] += (1 + model.num_moments) * param.nbytes // self.worker.num_workers
        for device in needs if beside_batch else ():  # the first batch's peak included neither of these
            needs[device] += self._offloaded.bytes_for(device) + self.update.reducer.residual_bytes(device)
        spares = {device: available_memory(device, self._client.free_memory, at_peak=beside_batch) for device in needs}
        return all(spare is None or not needs[device] or spare >= needs[device] for device, spare in spares.items())

    def _all(self, holds: bool) -> bool:
        return bool(self._client.gather([holds], "the other workers to check their memory").all())

    def _report(self, reason: str) -> None:
        place = "servers" if self.on_servers else "workers"
        self._client.report(OptimizerEvent(on=place, reason=reason, model_bytes=self._model_bytes))
        if self.worker.config.wants_local_steps:
            self._client.report_local_steps(is_supported=self._place.steps_locally)
