"""Holds a job's `Update`, and moves it between workers and servers; `place_optimizer` says where it belongs."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence

import torch

from hpcps.core.events import OptimizerEvent
from hpcps.core.plan import TensorSpec
from hpcps.embedding.modules import ServerTable
from hpcps.errors import ConfigError, DataError
from hpcps.policy.optimizer_place import OptimizerFacts, place_optimizer
from hpcps.torch.devices import spare_memory
from hpcps.torch.gradients import GroupGradients
from hpcps.torch.offloaded_state import OffloadedState
from hpcps.torch.server_update import ServerUpdate
from hpcps.torch.trained_model import TrainedModel
from hpcps.torch.update import Update
from hpcps.torch.worker_update import WorkerUpdate
from hpcps.worker.exchange import GroupExchange
from hpcps.worker.path_trials import (
    choose_exchange,
    choose_push_transport,
    choose_shard_sums,
    spans_hosts,
    survey_links,
)
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["UpdateSite"]

_FIRST_COPIES = 3
"""Sizes of the model that must be free at the start besides the optimizer state: the gradient's buffer, what autograd
makes, and the temporaries of the optimizer's step."""


class UpdateSite:
    """Of one worker. Every method that moves the update is collective over the workers.

    Args:
        loop: of this worker.
        models: all that it trains.
        specs: their parameters.
        push_rows: see `ServerUpdate`.

    Raises:
        ConfigError: servers are needed and cannot run an optimizer, or the settings want what cannot be.
    """

    update: Update

    def __init__(
        self,
        loop: TrainingLoop,
        models: Sequence[TrainedModel],
        specs: Sequence[TensorSpec],
        *,
        push_rows: Callable[[int, float], None],
    ) -> None:
        self._loop = loop
        self._client = loop.client
        self._models = models
        self._specs = specs
        self._push_rows = push_rows
        params = [param for model in models for param in model.params]
        self._facts = OptimizerFacts(
            num_workers=loop.num_workers,
            num_optimizers=len(models),
            is_embedded=loop.roles.embedded,
            has_tables=any(isinstance(each, ServerTable) for model in models for each in model.module.modules()),
            is_owned=models[0].owned,
            is_portable=all(model.refusal is None for model in models),
            has_narrow_params=any(param.itemsize == 2 for param in params),
        )
        self._place = place_optimizer(loop.config, self._facts)
        for model in models:
            if model.refusal is not None and self._place.needs_servers:
                why = self._place.reason if self._place.on_servers else "hybrid mode may form several groups"
                remedy = "; try --sync-mode sync" if self._place.follows_groups else ""
                raise ConfigError(
                    f"{model.refusal}. Workers can run any optimizer, but this job needs the servers: {why}{remedy}"
                )
        self._on_servers: ServerUpdate | None = None
        self._exchange: GroupExchange | None = None
        self._returns = False
        """The next groups are one, whose members take the optimizer back."""
        self._num_unchecked = 0
        """Optimizer steps until the workers compare their memory."""
        self._fits = True
        self._has_chosen_sums = False
        self._offloaded = OffloadedState(models)
        self.lacks_memory = False
        """That is why the optimizer is on the servers."""

    @property
    def needs_servers(self) -> bool:
        """True if servers must be able to run the optimizers."""
        return self._place.needs_servers

    @property
    def on_servers(self) -> bool:
        """True while they do."""
        return self.update is self._on_servers

    @property
    def takes_more(self) -> bool:
        """True if parameters may be added or unfrozen: the servers' plan is made once."""
        return not self.needs_servers

    def begin(self) -> None:
        """Start from the first worker's parameters and optimizer state; the plan is registered."""
        if self._loop.config.sync_mode == "hybrid":
            survey_links(self._client)
        if self._may_lack_memory() and not self._all(self._has_room(beside_batch=False)):
            self._note_lack()
        if self._place.on_servers:
            self.update = update = self._server_update()
            update.begin()
            self._clear_states()
        else:
            self._worker_update().begin()
            self.note_state()
        self._report(self._place.reason)
        if self._loop.config.sync_mode != "async":
            self._choose_shard_sums()

    def note_state(self, *, has_fitted: bool = False) -> None:
        """The optimizers may have got state: keep it out of the first batch's way, unless it has fitted beside one."""
        if has_fitted:
            self._offloaded.restore()
        elif not self.on_servers and self._num_unchecked == len(self._models) and self._may_lack_memory():
            self._offloaded.offload(self._client.free_memory())

    def close(self) -> None:
        """The job is over, perhaps without a step."""
        self._offloaded.restore()

    def resume_on_servers(self, gradients: GroupGradients) -> None:
        """An earlier attempt found that the state does not fit beside a batch: do not load it here to find out."""
        if self._may_lack_memory():
            self._note_lack()
            if not self.on_servers:
                self.update = self._server_update()
                gradients.use(self.update.reducer)
                self._clear_states()
                self._report(self._place.reason)
                self._choose_shard_sums()

    def refuse_more(self, what: str, remedy: str) -> None:
        """Raise unless parameters may be added."""
        if not self.takes_more:
            raise ConfigError(
                f"cannot {what}: the servers hold the tensors that the optimizer was made with ({self._why}); {remedy}"
            )

    def refuse_unfrozen(self) -> None:
        """Raise for a parameter that the servers do not hold."""
        raise DataError(
            f"cannot train on at rank {self._loop.rank}: a parameter was frozen when DistributedOptimizer was made,"
            f" and is not now, but the servers do not hold it ({self._why}); freeze after making the optimizer"
        )

    def before_step(self) -> None:
        """Before the first step on the workers it is known what a batch needs, and the state is not there."""
        if self._num_unchecked == len(self._models) and self._may_lack_memory():
            self._fits = self._has_room(beside_batch=True)
        self._offloaded.restore()

    def after_step(self, gradients: GroupGradients) -> None:
        """That step is made, for no batch was in memory beside it; move if the next batch would not fit."""
        self._num_unchecked -= 1
        if self._num_unchecked or self.on_servers:
            return
        self._loop.metrics.forget_memory()
        if self._may_lack_memory() and len(gradients.reducer.params) == len(self._specs) and not self._all(self._fits):
            self._note_lack()
            self._move_to_servers(gradients, self._place.reason)
            self._client.meet("the servers to take the optimizer state")
            self.refresh()
            self._choose_shard_sums()

    def leave_group(self, num_groups: int, gradients: GroupGradients, *, stays: bool) -> None:
        """So many groups are about to begin."""
        if num_groups > 1 and not self.on_servers:
            self._move_to_servers(gradients, f"there are {num_groups} groups")
        self._returns = num_groups == 1 and not stays and self.on_servers and self._place.follows_groups

    def refresh(self) -> None:
        """Take the servers' newest parameters, if they have newer ones; all pushes are settled."""
        if self._on_servers is not None and self.on_servers:
            self._on_servers.refresh()

    def enter_group(self, gradients: GroupGradients) -> None:
        """The new groups are in force."""
        if self._returns and (not self._may_lack_memory() or self._all(self._has_room(beside_batch=False))):
            self._worker_update().take_over()
            gradients.use(self.update.reducer)
            self._report("they are one group again")
        self._returns = False
        self._choose_shard_sums()

    # --- inside ----------------------------------------------------------------------------------------

    @property
    def _why(self) -> str:
        return self._place.reason if self._place.on_servers else "hybrid mode may form several groups"

    def _note_lack(self) -> None:
        self.lacks_memory = True
        self._place = place_optimizer(self._loop.config, dataclasses.replace(self._facts, lacks_memory=True))

    def _clear_states(self) -> None:
        for model in self._models:
            model.optimizer.state.clear()

    def _choose_shard_sums(self) -> None:
        """The trial is made once, by the first groups that need it."""
        client = self._client
        sums = self.on_servers and len(client.grouping.groups) < self._loop.num_workers
        if sums and "servers" not in client.reductions and (spans_hosts(client) or not self._has_chosen_sums):
            self._has_chosen_sums = True
            choose_shard_sums(client, self._model_bytes, everybody=not self._facts.is_owned)

    @property
    def _model_bytes(self) -> int:
        return sum(param.nbytes for model in self._models for param in model.params)

    def _server_update(self) -> ServerUpdate:
        if self._on_servers is None:
            if not self._facts.is_embedded:
                choose_push_transport(self._client)
            self._on_servers = ServerUpdate(self._loop, self._models, self._specs, self._push_rows)
        return self._on_servers

    def _worker_update(self) -> WorkerUpdate:
        if self._exchange is None and self._loop.num_workers > 1:
            on_gpu = any(param.device.type != "cpu" for model in self._models for param in model.params)
            choose_exchange(self._client, self._model_bytes, on_gpu=on_gpu)
            self._exchange = GroupExchange(self._client)
        self.update = update = WorkerUpdate(
            self._loop, self._models, [each.codec for each in self._specs], self._exchange
        )
        self._num_unchecked = len(self._models)
        return update

    def _move_to_servers(self, gradients: GroupGradients, reason: str) -> None:
        assert isinstance(self.update, WorkerUpdate)
        self.update.hand_over()
        self.update = self._server_update()
        gradients.use(self.update.reducer)
        self._report(reason)

    def _may_lack_memory(self) -> bool:
        """True if too little memory on a worker would send the optimizer to the servers."""
        is_free = self._loop.config.optimizer_on == "auto" and self._facts.is_portable and not self._facts.is_embedded
        may_work = not self._place.on_servers or self._place.follows_groups
        return is_free and may_work and any(model.num_moments for model in self._models)

    def _has_room(self, *, beside_batch: bool) -> bool:
        """Whether the optimizer state fits on this worker: for a first step, or beside what the last batch took."""
        needs: dict[torch.device, int] = {}
        for model in self._models:
            for param in model.params:
                copies = model.num_moments * (param not in model.optimizer.state) + (
                    0 if beside_batch else _FIRST_COPIES
                )
                needs[param.device] = needs.get(param.device, 0) + copies * param.nbytes
        for device in needs if beside_batch else ():  # neither was there at the first batch's peak
            needs[device] += self._offloaded.bytes_for(device) + self.update.reducer.residual_bytes(device)
        spares = {device: spare_memory(device, self._client.free_memory, at_peak=beside_batch) for device in needs}
        return all(spare is None or not needs[device] or spare >= needs[device] for device, spare in spares.items())

    def _all(self, holds: bool) -> bool:
        return bool(self._client.gather([holds], "the other workers to look at their memory").all())

    def _report(self, reason: str) -> None:
        place = "servers" if self.on_servers else "workers"
        self._client.report(OptimizerEvent(on=place, reason=reason, model_bytes=self._model_bytes))
