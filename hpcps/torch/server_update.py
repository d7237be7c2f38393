"""The optimizer on the servers: each member pushes the shards that it owns, and takes new values as the mode says.

The parameters live in flat memory that replies are written to, and the script's own optimizer holds no state.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from hpcps.checkpoint.client import load, recall, request_optimizer_state, send_optimizer_state
from hpcps.compression.device_encoder import choose_encoder, is_encoded
from hpcps.compression.encoder import Encoded
from hpcps.core.plan import TensorSpec
from hpcps.errors import DataError
from hpcps.torch.arrays import DeviceArray
from hpcps.torch.flat import FlatTensors
from hpcps.torch.gradients import GroupGradients
from hpcps.torch.inflight_gradient import InflightGradient
from hpcps.torch.optimizer_state import join_optimizer_state, split_optimizer_state
from hpcps.torch.shard_reducer import ShardReducer
from hpcps.torch.trained_model import State, TrainedModel
from hpcps.worker.client import Array
from hpcps.worker.interfaces import Contribution
from hpcps.worker.step_state import GroupSum
from hpcps.worker.training_loop import TrainingLoop
from hpcps.worker.weight_edits import WeightEdits

__all__ = ["ServerUpdate"]


class ServerUpdate:
    """See `Update`. Collective over the workers when made; the plan is registered.

    Args:
        loop: of this worker.
        models: all that it trains.
        specs: their parameters.
        push_rows: sends the rows of a model's embedding tables, given its index and the group's part of a batch.
    """

    def __init__(
        self,
        loop: TrainingLoop,
        models: Sequence[TrainedModel],
        specs: Sequence[TensorSpec],
        push_rows: Callable[[int, float], None],
    ) -> None:
        self._loop = loop
        self._client = client = loop.client
        self._models = models
        self._push_rows = push_rows
        self._owned = models[0].owned
        self._overlap = 0 if loop.roles.embedded else loop.config.overlap
        self._params = [param for model in models for param in model.params]
        stays = loop.roles.embedded and not self._owned
        self._flat = FlatTensors(self._params, specs, route=client.route, allocate=None if stays else client.allocate)
        for module in (each for model in models for each in model.module.modules()):
            if isinstance(module, torch.nn.RNNBase):  # cuDNN wants its weights in one piece of memory
                module.flatten_parameters()
        self._values = self._flat.shard_values()
        encoded = [shard.numel for shard in client.route.shards if is_encoded(shard.codec)]
        devices, where = self._flat.devices, loop.config.compression.where
        is_encodable = encoded and len(devices) == 1
        client.compression.use_device(
            choose_encoder(devices.pop(), where=where, numel=max(encoded)) if is_encodable else None
        )
        self.reducer = ShardReducer(self._flat, loop, owned=self._owned)
        self._edits = WeightEdits(client.route.shards, self._values)
        self._last = GroupSum()

    def begin(self) -> None:
        """Give all workers and the servers the first worker's values, and the servers its optimizer state."""
        loop = self._loop
        for flat in self._flat.values.values() if not loop.roles.embedded else ():
            self._client.broadcast(flat.numpy())
        self._flat.install()
        memories: dict[int, dict[str, Array]] = {}
        for model in self._models:
            state = model.optimizer.state_dict()["state"]
            memories |= self._split(model, state) if state else {}
        first = self._values
        if loop.worker_index == 0 and not loop.roles.embedded:
            first = self._flat.shard_grads()  # servers read these where they lie
            for shard, values in zip(first, self._values, strict=True):
                shard[:] = values
        load(self._client, first, self._options(), memories)
        self._edits.note(self._watched())

    def facts(self) -> list[float]:
        return [*itertools.chain(*self._options())]

    def apply(self, gradients: GroupGradients, part: int, *, num_steps: int, run: Callable[[], object] | None) -> float:
        began_s, reducer, metrics = time.monotonic(), self.reducer, self._loop.metrics
        summed = self._last = gradients.state.last
        changed = self._find_edits()
        if not all(self._client.owns(key) for key in changed):
            raise DataError(
                f"cannot train on at rank {self._loop.rank}: the script changed weights by itself after a batch that"
                " had no samples for another worker, which missed it; use drop_last=True or a global batch that divides"
                " the data"
            )
        self._flat.settle()
        edits = self._client.overwrite(changed, self._values, self._options())
        computed = gradients.state.gradient.computed
        present = self._gather(summed.present, computed=computed)
        self._client.control.wait("the last payloads to leave", handles=self._client.encoded_pushes)
        encoded = self._encode(part)
        contribution = Contribution(
            weight=summed.total_weight,
            share_frac=metrics.order.share_frac if metrics.order is not None else 1.0,
            options=self._group_options(part, num_steps),
            present=present,
            sample_cost=metrics.sample_cost,
        )
        reducer.decisions.end(commits=True)
        self._lend(computed=computed)
        number, wait = gradients.state.num_summed, reducer.decisions.wait
        pushes = self._client.push(reducer.shards, contribution, part=part, number=number, encoded=encoded, wait=wait)
        plain = [each for each in pushes if each not in self._client.encoded_pushes]
        reducer.pushes = [each for each in reducer.pushes if not each.done] + edits + plain
        self._push_rows(part, contribution.share_frac)
        self._take_responses(part)
        if reducer.is_leaving:
            self._leave_shown(gradients, part)
        return time.monotonic() - began_s + reducer.take_leaving_s()

    def state_dict(self, model: TrainedModel) -> dict[str, Any]:
        first, numbers = self._first_tensor(model), model.numbers
        found = join_optimizer_state(
            request_optimizer_state(self._client, self._models.index(model)),
            self._client.route.shards,
            {first + index: param for index, param in enumerate(model.params)},
        )
        state = {numbers[tensor - first]: kept for tensor, kept in found.items()}
        return {"state": state, "param_groups": model.optimizer.state_dict()["param_groups"]}

    def load_state(self, model: TrainedModel, state: State) -> None:
        memories = self._split(model, state)
        self._loop.meet("loads the state of an optimizer")
        self._client.end_of_data()
        self._client.wait_responses()
        self._client.meet("the other workers to load the state of an optimizer")
        if self._loop.worker_index == 0:
            send_optimizer_state(self._client, memories)
        self._client.meet("the servers to take the state of an optimizer")

    def settle(self) -> None:
        self._client.settle(self._find_edits(), self._values, self._options())
        self._edits.note(self._watched(), whole=True)

    def save(self) -> dict[str, Any]:
        self.settle()
        return {}

    def resume(self, found: dict[str, Any]) -> None:
        client = self._client
        for shard in client.route.shards:
            if client.owns(shard.key) and client.compression.may_owe(shard):
                owed = recall(client, shard).get("owed")
                if owed is not None:
                    client.compression.owe(shard, owed)
        self.refresh()

    def refresh(self) -> None:
        """Take the newest parameters; all pushes are settled. Collective over the workers."""
        self._flat.settle()
        self._client.refresh(self._values)
        self._install(whole=True)

    def finish(self) -> None:
        self._client.meet("the other workers to end")
        self.refresh()
        self._flat.settle()

    # --- gradient --------------------------------------------------------------------------------------

    @torch.no_grad()
    def _gather(self, present: Sequence[bool], *, computed: bool) -> Sequence[bool]:
        """Copy gradients that the script holds elsewhere, changed or replaced, back into the flat space.

        Returns: by parameter, whether it is updated; not one whose gradient the script took away.
        """
        if computed:
            present = [each and param.grad is not None for each, param in zip(present, self._params, strict=True)]
        for index, param in enumerate(self._params if not self._owned else ()):
            view = self._flat.grad_views[index]
            if not present[index]:
                continue
            if param.grad is None:
                view.zero_()
            elif param.grad.data_ptr() != view.data_ptr():
                view.copy_(param.grad)
            else:
                continue
            self._flat.change_gradient(index)
        return present

    def _encode(self, part: int) -> Mapping[int, Encoded]:
        """By shard, payloads that a device makes; the host gets the other gradients that this member pushes."""
        client, keys = self._client, range(len(self._values))
        if self._owned or self._last.is_partial or self._last.total_weight <= 0:
            if not (self._owned and self.reducer.sums):
                self._flat.fetch_gradients(keys)
            return {}
        own = [shard for shard in client.route.shards if shard.part == part and client.owns(shard.key)]
        near = {
            shard.key: DeviceArray(gradient)
            for shard in own
            if client.compression.fits_device(shard) and (gradient := self._flat.near_gradient(shard.key)) is not None
        }
        self._flat.fetch_gradients({shard.key for shard in own} - near.keys())
        return client.compression.encode_on_device(near)

    def _lend(self, *, computed: bool) -> None:
        """Give members without samples the shards that they push, as the scripts of the others left them."""
        if self._owned or not self._last.is_partial:
            return
        idle, first = self._idle()
        sums = []
        for shard in self._client.route.shards:
            if self._client.owner(shard.key) in idle:
                part = self.reducer.shards[shard.key]
                if not computed:
                    part[:] = 0
                elif self._loop.rank != first:
                    part = np.zeros_like(part)
                sums.append(self._client.sum(shard.key, part, everybody=False))
        self._client.control.wait("the gradients of the group", handles=sums)

    def _idle(self) -> tuple[list[int], int]:
        """Members without samples, and the first one that had some, which stands in for them."""
        members, computed = self._client.group.workers, self._last.computed
        idle = [rank for rank, has_part in zip(members, computed, strict=True) if not has_part]
        return idle, members[list(computed).index(True)]

    def _leave_shown(self, gradients: GroupGradients, part: int) -> None:
        """A step is over: the script may still use the gradients of a model, which the push still reads."""
        first = self._first_tensor(self._models[part])
        for index, param in enumerate(self._models[part].params, first):
            if param.grad is not None and self._flat.is_pushed(index, param.grad):
                gradients.show(index, InflightGradient(param.grad, self.reducer.wait_free))

    # --- values ----------------------------------------------------------------------------------------

    def _take_responses(self, part: int) -> None:
        """Take the parameters that the mode wants; with ``overlap`` the answers to this step come during the next."""
        slack = self._overlap
        if len(self._client.grouping.groups) > 1:
            # windows of different shards may hold different groups, each waiting for another's next step, so that step
            # has to be pushed before the last one is answered
            slack = max(1 + self._overlap, self._loop.config.staleness.bound)
            if not self._overlap:
                self._client.linger(part)
        self._client.take(self._values, slack=slack, part=part)
        self._install()

    def _install(self, *, whole: bool = False) -> None:
        """The flat space holds what the servers gave; look after all of it, or as closely as it is time to."""
        self._flat.install()
        self._edits.note(self._watched(), whole=whole)

    def _watched(self) -> Iterator[int]:
        """Shards whose changes by the script this worker tells of; none where the servers' values are the model's.

        Who has no samples runs no script, so another member looks after its shards.
        """
        rank, computed = self._loop.rank, self._last.computed
        members = {rank} if not self._loop.roles.embedded else set()
        if members and len(computed) == len(self._client.group.workers) and any(computed):
            idle, first = self._idle()
            members = set() if rank in idle else {rank, *(idle if first == rank else ())}
        return (key for key in range(len(self._values)) if self._client.owner(key) in members)

    def _find_edits(self) -> list[int]:
        """Shards whose weights the script changed by itself since the last answers."""
        known = {key for index in self._flat.collect() for key in self._flat.keys_of[index]}
        changed = sorted({*self._edits.find(), *known.intersection(self._watched())})
        if changed and (self._overlap > 0 or len(self._client.grouping.groups) > 1):
            raise DataError(
                f"cannot train on at rank {self._loop.rank}: the script changed weights by itself, and the servers"
                " have newer ones than it saw; train in sync mode without overlap, or change them before the optimizer"
                " is made or after job.epochs"
            )
        return changed

    # --- optimizer -------------------------------------------------------------------------------------

    def _first_tensor(self, model: TrainedModel) -> int:
        return sum(len(each.params) for each in self._models[: self._models.index(model)])

    def _split(self, model: TrainedModel, state: State) -> dict[int, dict[str, Array]]:
        """A model's optimizer state, by shard."""
        first = self._first_tensor(model)
        by_tensor = {first + index: state.get(number, {}) for index, number in enumerate(model.numbers)}
        params = {first + index: param for index, param in enumerate(model.params)}
        return split_optimizer_state(by_tensor, self._client.route.shards, params)

    def _group_options(self, part: int, num_steps: int) -> tuple[float, ...]:
        """The options of the member with the most steps, if those are more than this worker's.

        Where a script skipped a batch, it did not step its scheduler.
        """
        rows, own = self._last.rows, self._options()
        lead = int(rows[:, 0].argmax())
        if rows[lead, 0] <= num_steps:
            return own[part]
        begin = 1 + sum(map(len, own[:part]))
        return tuple(rows[lead, begin : begin + len(own[part])].tolist())

    def _options(self) -> list[tuple[float, ...]]:
        """The numbers of each optimizer."""
        return [model.options for model in self._models]
