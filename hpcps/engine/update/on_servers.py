"""The update on the servers: each member pushes the shards that it owns, and pulls new values as the mode requires.

A step copies the gradient out and the values in. Weights that the script has changed go ahead of the gradient; as with
the optimizer on the workers, those of the first worker win. `RemoteState` shows the optimizer's state.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch

from hpcps.compression.encoder import Encoded
from hpcps.core.layout import Shard, TensorSpec
from hpcps.engine.device.arrays import AS_TORCH, TensorArray, as_array, as_tensor, read_together
from hpcps.engine.device.devices import accelerator, pin, pinnable_zeros
from hpcps.engine.device.encoder import choose_encoder, is_encoded
from hpcps.engine.gradient.group import GroupGradients
from hpcps.engine.gradient.hooks import StepHooks
from hpcps.engine.gradient.sparse import densify_
from hpcps.engine.model.broadcast import broadcast_tensors
from hpcps.engine.model.portability import check_not_shared
from hpcps.engine.model.shard_parameters import change_piece_, read_piece
from hpcps.engine.model.trained_model import State, TrainedModel
from hpcps.engine.reduce.shard_reducer import ShardReducer
from hpcps.engine.server.rules import restore_numbers_
from hpcps.engine.state.optimizer_state import join_optimizer_state, split_optimizer_state
from hpcps.engine.update.remote_state import RemoteState
from hpcps.engine.update.replicas import Replicas
from hpcps.errors import DataError
from hpcps.kernels import checksum
from hpcps.worker.client import Array
from hpcps.worker.columns import Fields
from hpcps.worker.context import WorkerContext
from hpcps.worker.interfaces import Contribution
from hpcps.worker.server_state import download_shards, upload_states, upload_values
from hpcps.worker.step_state import GroupSum

__all__ = ["ServerUpdate", "ShardValues"]


class ServerUpdate:
    """The update that runs on the servers. Construction is collective over the workers, after registration.

    Args:
        worker: this worker.
        models: all models of the job.
        specs: their parameters.
        hooks: the hooks of the features, which push after the dense gradient.
    """

    def __init__(
        self,
        worker: WorkerContext,
        models: Sequence[TrainedModel],
        specs: Sequence[TensorSpec],
        hooks: Sequence[StepHooks],
    ) -> None:
        self._worker = worker
        self._client = client = worker.client
        self._models = models
        self._hooks = hooks
        self._sharded = models[0].sharded
        self._overlap: int = 0 if worker.roles.is_single_process else worker.config.overlap
        self._params = [param for model in models for param in model.params]
        self.reducer = ShardReducer(worker, self._params, specs, sharded=self._sharded)
        self._addresses = [param.data_ptr() for param in self._params]
        stepped_like = self.reducer.shards if worker.roles.is_single_process else ()
        self._values = ShardValues(self._params, client.route.shards, stepped_like=stepped_like)
        self._replicas = Replicas(worker, (), self._params)
        if (device := self.reducer.device) is not None and any(is_encoded(each.codec) for each in client.route.shards):
            client.compression.use_device(choose_encoder(device, where=worker.config.compression.where))
        self._has_found_edits = False
        """The script has changed weights during training, so the replicas are compared in every step."""
        self._last = GroupSum()
        self._has_pushed = False
        self.states = [RemoteState(model, self.state_of) for model in models]
        self._downloaded: set[TrainedModel] = set()
        """The models whose optimizer state this worker has downloaded since the last reduction began."""

    def begin(self) -> None:
        """Give all workers and the servers the first worker's values, and the servers its optimizer state."""
        broadcast_tensors(self._client, self._params)
        states: dict[int, dict[str, Array]] = {}
        for model in self._models:
            state = model.own_state()
            states |= self._split(model, state) if state else {}
        if self._worker.worker_index == 0:  # servers of this host read the shards' buffers in place
            values = ((key, self._values.read(key, out)) for key, out in enumerate(self.reducer.shards))
            upload_values(self._client, values, is_held=True)
            upload_states(self._client, states)
        self._client.wait_for_workers("the servers to take the first values")
        self._note_values()
        for model, remote in zip(self._models, self.states, strict=True):
            model.optimizer.state.clear()
            remote.attach()

    def facts(self) -> Fields:
        self._downloaded.clear()
        checksum = self._replicas.due_checksum() if self._has_replicas else 0
        return {"was_edited": self._has_found_edits, "checksum": checksum}

    def apply(
        self, gradients: GroupGradients, optimizer_index: int, *, num_steps: int, run: Callable[[], object] | None
    ) -> float:
        self._check_state(optimizer_index)
        began_s = time.monotonic()
        reducer = self.reducer
        summed = self._last = gradients.state.last
        if self._has_replicas:
            self._replicas.before_step(summed.facts["checksum"], may_differ=bool(summed.facts["was_edited"].any()))
        self._upload_edits()
        self._has_pushed = True
        present = self._gather(summed.present, optimizer_index)
        self._client.control.wait("the last payloads to leave", handles=self._client.encoded_pushes)
        encoded = self._encode(optimizer_index)
        contribution = Contribution(
            weight=gradients.share.weight,
            share_frac=gradients.share.frac,
            options=self._group_options(optimizer_index),
            present=present,
            sample_cost=self._worker.metrics.sample_cost,
        )
        pushes = self._client.push(reducer.shards, contribution, part=optimizer_index, encoded=encoded)
        encoded_handles = set(self._client.encoded_pushes)
        plain = [each for each in pushes if each not in encoded_handles]
        reducer.pushes = [each for each in reducer.pushes if not each.done] + plain
        for hook in self._hooks:
            hook.push(optimizer_index, share_frac=contribution.share_frac, num_steps=num_steps)
        self._take_responses(optimizer_index)
        return time.monotonic() - began_s + reducer.take_push_wait_s()

    def state_of(self, model: TrainedModel) -> State:
        first = self._first_tensor(model)
        numbers = model.numbers
        self._client.wait_responses()
        shards = self._client.route.shards
        states = download_shards(self._client, [each.key for each in shards if self._models[each.part] is model])
        found = join_optimizer_state(states, shards, dict(enumerate(model.params, first)))
        if found:
            self._downloaded.add(model)
        restore_numbers_(found.values(), model.rule.numbers)
        return {numbers[tensor - first]: kept for tensor, kept in found.items()}

    def state_dict(self, model: TrainedModel) -> dict[str, Any]:
        return self.states[self._models.index(model)].state_dict()

    def prepare_load(self, model: TrainedModel, state: State) -> Callable[[], None]:
        return partial(self._load, model, self._split(model, state))

    def _load(self, model: TrainedModel, states: Mapping[int, Mapping[str, Array]]) -> None:
        self.states[self._models.index(model)].attach()
        self._client.end_of_data()
        self._client.wait_responses()
        self._client.wait_for_workers("the other workers to load the state of an optimizer")
        if self._worker.worker_index == 0:
            upload_states(self._client, states)
        self._client.wait_for_workers("the servers to take the state of an optimizer")

    def has_edits(self) -> bool:
        """Whether a pull would overwrite weights that a script has swapped in. Collective over the workers."""
        return bool(self._client.gather([bool(self._values.find_edits())], "the other workers to evaluate").any())

    def settle(self) -> None:
        self._upload_edits()
        self._note_values()

    def leave_group(self) -> None:
        """Let the first worker's edits win, also before the first step. Collective over the workers."""
        if self._has_replicas and self._replicas.differ():
            self._replicas.copy_from()
            self.settle()

    def refresh(self) -> None:
        """Pull the latest parameters, once all pushes are applied. Collective over the workers."""
        self._values.wait_uploads()
        self._client.refresh(self._values.destinations)
        self._note_values()

    def finish(self) -> None:
        self._client.wait_for_workers("the other workers to end")
        self.refresh()
        self._values.wait_uploads()
        for state in self.states:  # other groups may have stepped since the last download
            state.expire()

    # --- gradient --------------------------------------------------------------------------------------

    @torch.no_grad()
    def _gather(self, present: Sequence[bool], optimizer_index: int) -> Sequence[bool]:
        """Copy ``p.grad`` into the shards that this member pushes for an optimizer.

        Returns: per parameter, whether it is updated; it is not if the script removed its gradient.
        """
        if not self._sharded:
            for index in {piece.tensor for shard in self._client.own_shards(optimizer_index) for piece in shard.pieces}:
                if present[index] and (gradient := self._params[index].grad) is not None:
                    (densify_ if gradient.is_sparse else torch.Tensor.copy_)(self.reducer.views[index], gradient)
        return [each and param.grad is not None for each, param in zip(present, self._params, strict=True)]

    def _encode(self, optimizer_index: int) -> Mapping[int, Encoded]:
        """Return the payloads that the device encodes, by shard key, and copy the other own shards to the host."""
        client = self._client
        if self._sharded:
            return {}
        own = client.own_shards(optimizer_index)
        on_device = {
            shard.key: TensorArray(gradient)
            for shard in own
            if self._last.total_weight > 0
            and client.compression.fits_device(shard)
            and (gradient := self.reducer.device_gradient(shard)) is not None
        }
        self.reducer.download(shard for shard in own if shard.key not in on_device)
        return client.compression.encode_on_device(own, on_device)

    # --- values ----------------------------------------------------------------------------------------

    @property
    def _has_replicas(self) -> bool:
        """Whether several workers should have equal weights. Among several groups, each takes the newest ones."""
        return len(self._client.grouping.groups) == 1 and self._worker.num_workers > 1

    def _take_responses(self, optimizer_index: int) -> None:
        """Take the pull responses that the mode requires; with ``overlap`` this step's arrive during the next one."""
        slack = self._overlap
        if len(self._client.grouping.groups) > 1:
            # Windows of different shards may hold different groups, each waiting for another's next step. That step
            # must therefore be pushed before the last one has its response.
            slack = max(1 + self._overlap, self._worker.config.staleness.bound)
            if not self._overlap:
                self._client.wait_for_fresh_pull(optimizer_index)
        self._client.take(self._values.destinations, slack=slack, part=optimizer_index)
        self._note_values()

    def _note_values(self) -> None:
        """Watch the shards that this member pushes. In a single process, every step reads all values instead."""
        shards = () if self._worker.roles.is_single_process else self._client.own_shards()
        self._values.note(shard.key for shard in shards)
        self._replicas.note_step()

    def _upload_edits(self) -> None:
        """Give the servers the own shards that the script has changed since the last pull responses."""
        addresses = [param.data_ptr() for param in self._params]
        if addresses != self._addresses:
            check_not_shared(self._models, "train the model on servers")
            self._addresses = addresses
        changed = self._values.find_edits()
        self._values.wait_uploads()
        if self._worker.roles.is_single_process:
            for shard in self._client.route.shards:
                self._values.read(shard.key)
        if changed and ((self._overlap > 0 and self._has_pushed) or len(self._client.grouping.groups) > 1):
            raise DataError(
                f"cannot step at rank {self._worker.rank}: the script changed weights by itself, and the servers have"
                " newer ones than it saw; train in sync mode without overlap, or change them before the first batch"
                " or after job.epochs"
            )
        self._has_found_edits |= bool(changed) and self._has_pushed
        upload_values(self._client, ((key, self._values.read(key)) for key in changed), is_held=True)

    # --- optimizer -------------------------------------------------------------------------------------

    def _check_state(self, optimizer_index: int) -> None:
        """After the reduction, the other members push their shards without waiting for this one."""
        if self._models[optimizer_index] in self._downloaded and len(self._client.group.workers) > 1:
            raise DataError(
                f"cannot step at rank {self._worker.rank}: the script read the optimizer state between backward and"
                " step, when the servers may already have applied part of that step; read it before backward or after"
                " step"
            )
        self.states[optimizer_index].expire()

    def _first_tensor(self, model: TrainedModel) -> int:
        return sum(len(each.params) for each in self._models[: self._models.index(model)])

    def _split(self, model: TrainedModel, state: State) -> dict[int, dict[str, Array]]:
        """Split a model's optimizer state by shard."""
        first = self._first_tensor(model)
        by_tensor = {first + index: state.get(number, {}) for index, number in enumerate(model.numbers)}
        return split_optimizer_state(by_tensor, self._client.route.shards, dict(enumerate(model.params, first)))

    def _group_options(self, optimizer_index: int) -> tuple[float, ...]:
        """Return the hyperparameters of `GroupSum.lead`. Collective over the group if its step counts differ.

        They cannot travel with the gradient, because a script may set them between backward and step.
        """
        summed = self._last
        own = self._models[optimizer_index].options
        if not np.ptp(summed.facts["num_steps"]):
            return own
        rows = self._client.gather(own, "the other members' hyperparameters", everyone=False)
        return tuple(rows[summed.lead].tolist())


# --- the values of the shards ------------------------------------------------------------------------
# Copies the servers' values into a model's own parameters, and finds the shards that the script has changed since.
#
# A response is written straight into parameters on the CPU. A shard is also kept as a flat tensor if it has 16-bit
# parameters, whose exact values an edit of their neighbors must not round; if it is on a device, for an asynchronous
# upload; and in a single process, whose server steps that tensor.
#
# Torch does not track writes such as ``p.data.clamp_()``, so edits are found by checksums. They cover all values in
# every step, because a clamp may change a single one, at any time.


_COLUMNS = 1021
"""Of a device's checksum. A prime, so that values that are permuted also change columns."""


@dataclass(frozen=True, slots=True)
class _Destination:
    dtype: str
    write: Callable[[Array], None]

    def __setitem__(self, _: slice, values: Array) -> None:
        self.write(values)


class ShardValues:
    """The values of some parameters, by shard key.

    Args:
        params: the parameters, numbered as in the shards.
        shards: all shards.
        stepped_like: in a single process, each shard's gradient, on whose device the server steps the values.

    Attributes:
        destinations: where pull responses go. Call `wait_uploads` before they are written, and `note` afterwards.
    """

    def __init__(
        self, params: Sequence[torch.Tensor], shards: Sequence[Shard], *, stepped_like: Sequence[Array] = ()
    ) -> None:
        self._params = params
        self._shards = shards
        self._kept = {key: torch.zeros_like(as_tensor(gradient)) for key, gradient in enumerate(stepped_like)}
        for shard in shards[len(stepped_like) :]:
            own = [params[piece.tensor] for piece in shard.pieces]
            if any(param.itemsize == 2 or not param.is_cpu for param in own):
                self._kept[shard.key] = pinnable_zeros(shard.numel, AS_TORCH[shard.dtype])
                if not own[0].is_cpu:
                    pin(self._kept[shard.key], own[0].device)
        self._uploads: dict[torch.device, Any] = {}
        """By device, the event that follows the last upload."""
        self._sums: dict[tuple[int, torch.device], Any] = {}
        self.destinations = [_Destination(shard.dtype, partial(self._write, shard)) for shard in shards]

    def read(self, key: int, out: Array | None = None) -> Array:
        """Return a shard's values as the script has left them; in ``out`` unless the shard is kept."""
        shard = self._shards[key]
        flat = self._kept.get(key)
        if flat is None:
            flat = as_tensor(np.empty(shard.numel, shard.dtype) if out is None else out)
        for piece in shard.pieces:
            part = flat[piece.offset : piece.offset + piece.numel]
            own = read_piece(self._params[piece.tensor], piece).to(flat.device)
            part.copy_(own if own.dtype == part.dtype else part.where(part.to(own.dtype) == own, own))
        return as_array(flat)

    def note(self, keys: Iterable[int]) -> None:
        """Watch these shards from now on, which equal the servers'."""
        self._sums = self._checksums(keys)

    def find_edits(self) -> list[int]:
        """Return the watched shards that have changed since `note`. Waits once for each device."""
        new = self._checksums({key for key, _ in self._sums})
        differs = {place: sums != self._sums.get(place) for place, sums in new.items()}
        on_devices = {place: flags.any() for place, flags in differs.items() if torch.is_tensor(flags)}
        differs |= zip(on_devices, read_together(list(on_devices.values())), strict=True)
        return sorted({key for (key, _), flag in differs.items() if flag})

    def wait_uploads(self) -> None:
        """Wait until no device reads the kept values."""
        for event in self._uploads.values():
            if not event.query():
                event.synchronize()

    def _write(self, shard: Shard, values: Array) -> None:
        flat = as_tensor(values)
        if shard.key in self._kept and self._kept[shard.key].data_ptr() != flat.data_ptr():
            flat = self._kept[shard.key].copy_(flat)
        device = self._params[shard.pieces[0].tensor].device
        if shard.key in self._kept and flat.is_cpu and device.type != "cpu":
            flat = flat.to(device, non_blocking=True)
            module = accelerator(device)
            self._uploads[device] = module.Event()
            self._uploads[device].record(module.current_stream(device))
        for piece in shard.pieces:
            given = flat[piece.offset : piece.offset + piece.numel]
            change_piece_(self._params[piece.tensor], piece, given, torch.Tensor.copy_)

    def _checksums(self, keys: Iterable[int]) -> dict[tuple[int, torch.device], Any]:
        parts: dict[tuple[int, torch.device], list[torch.Tensor]] = {}
        for key in keys:
            for piece in self._shards[key].pieces:
                own = read_piece(self._params[piece.tensor], piece)
                parts.setdefault((key, own.device), []).append(own)
        return {place: _checksum(each) for place, each in parts.items()}


def _checksum(parts: Sequence[torch.Tensor]) -> list[int] | torch.Tensor:
    """Return numbers that change with the bits of some flat tensors. They stay on the device of those."""
    if parts[0].is_cpu:
        return [checksum(each.view(torch.uint8).numpy()) for each in parts]
    padding = parts[0].new_zeros(-sum(map(torch.numel, parts)) % (4 * _COLUMNS))
    return torch.cat([*parts, padding]).view(torch.int64).view(-1, _COLUMNS).sum(0)
