"""Saves and restores the update's part of a checkpoint: parameters, optimizer state and error-feedback residuals.

Servers write checkpoints by shard wherever the optimizer runs, so a job can resume in any mode. Workers that run the
optimizer stage their state for them. What belongs to no shard is saved with the worker's own state.

With local steps the servers already hold the merged model. The optimizer state of the first worker's group is saved by
shard, and that of every other group with its first member.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from hpcps.checkpoint.reader import file_layout
from hpcps.checkpoint.staging import ShardStage
from hpcps.core.names import plain_name
from hpcps.engine.model.shard_parameters import ShardParameters
from hpcps.engine.reduce.chunk_reducer import Residuals
from hpcps.engine.server.rules import restore_numbers_
from hpcps.engine.state.extra_state import read_extra_state, write_extra_state
from hpcps.engine.state.serialization import pack_tree
from hpcps.engine.state.undo import Undo
from hpcps.engine.step.steps import Steps
from hpcps.engine.update.local_steps import LocalUpdate
from hpcps.engine.update.on_servers import ServerUpdate
from hpcps.engine.update.on_workers import WorkerUpdate
from hpcps.engine.update.state_transfer import StateTransfer, shard_range
from hpcps.errors import ConfigError
from hpcps.protocol.messages import PUSH_RESIDUAL, RESIDUAL, VALUES
from hpcps.worker.client import Array
from hpcps.worker.server_state import download_shards, upload_values
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["ModelState", "publish_edits", "publish_values", "restore_update", "save_update"]

_RESPONSE = f"{RESIDUAL}reply"


def save_update(steps: Steps, stage: ShardStage) -> dict[str, Any]:
    """Stage all that the servers save by shard and do not hold, and return the rest. Not collective."""
    update = steps.site.update
    worker = steps.worker
    if not isinstance(update, WorkerUpdate):
        update.settle()
        numbers = [list(map(list, model.rule.numbers)) for model in steps.models]
        rest: dict[str, Any] = {"numbers": numbers} if any(numbers) else {}
        if update.reducer.may_have_residuals:
            _stage_residuals(steps, stage, update.reducer.residuals())
            rest["num_summing"] = worker.num_workers
        return rest
    is_local = isinstance(update, LocalUpdate)
    members = worker.client.group.workers
    if isinstance(update, LocalUpdate) and worker.roles.workers[0] not in members:
        is_first = worker.rank == members[0]
        group = [worker.roles.workers.index(rank) for rank in members], update.describe_state()
        return {"optimizers": None, "group": group if is_first else None}
    transfer = update.transfer
    residuals = transfer.reducer.residuals() if transfer.reducer is not None else Residuals({}, {})
    remainders = _stage_state(steps, stage, transfer)
    named = _stage_residuals(steps, stage, residuals)
    late = _late_params(steps, transfer)
    return {
        "optimizers": remainders if worker.worker_index == 0 else None,
        "num_workers": None if is_local else worker.num_workers,
        "late_residuals": {
            name: {late[index]: each for index, each in by_tensor.items() if index in late}
            for name, by_tensor in named.items()
        },
    }


def restore_update(steps: Steps, saved: Mapping[str, Any]) -> None:
    """Restore from the checkpoint that the servers have read. Collective over the workers.

    Args:
        steps: this worker's optimizer steps.
        saved: what `save_update` returned, for either kind of update.
    """
    update = steps.site.update
    client = steps.worker.client
    if isinstance(update, WorkerUpdate):
        _restore_on_workers(steps, update.transfer, saved)
        for model, numbers in zip(steps.models, saved.get("numbers", ()), strict=False):
            restore_numbers_(model.optimizer.state.values(), numbers)
        update.begin()
        if saved.get("group"):
            indices, states = saved["group"]
            steps.site.saved_group = [steps.worker.roles.workers[index] for index in indices], states
        if isinstance(update, LocalUpdate):  # the script has fetched a batch before, and so formed its groups
            update.merger.restart()
            steps.site.enter_group()
        return
    # Unless the same group sums again, the pushes take over the residuals of its sum.
    sums_again = update.reducer.may_have_residuals and saved.get("num_summing") == steps.worker.num_workers
    name = PUSH_RESIDUAL if sums_again else "owed"
    if sums_again:
        transfer = StateTransfer(steps.worker, steps.models, update.reducer)
        update.reducer.restore_residuals(_download_residuals(steps, transfer, {}))
    for shard in client.own_shards():
        if client.compression.may_have_residual(shard):
            residual = download_shards(client, [shard.key], name)[shard.key].get(name)
            if residual is not None:
                client.compression.set_residual(shard, residual)
    update.refresh()
    for state in update.states:
        state.attach()
    for index, model in enumerate(steps.models):
        # The workers ran it, and saved only its per-element state by shard.
        if "optimizers" in saved and model.has_custom_optimizer:
            rest = saved["optimizers"][index]["state"] if steps.worker.worker_index == 0 else {}
            held = update.state_of(model) if rest else {}
            update.prepare_load(model, {number: {**held.get(number, {}), **each} for number, each in rest.items()})()


def publish_edits(steps: Steps, loop: TrainingLoop, digest: Callable[[], int], *, has_stepped: bool) -> None:
    """If the servers run the optimizer and the script has changed weights, give all the first worker's. Collective.

    Args:
        steps: this worker's optimizer steps.
        loop: its training loop, which is about to end training.
        digest: hashes its weights. A worker watches only some shards, so that shows the edits of the others.
        has_stepped: it has trained since all workers had the same weights.
    """
    update = steps.site.update
    if not isinstance(update, ServerUpdate) or steps.worker.roles.is_single_process:
        return
    own = msgspec.json.encode([update.has_edits(), has_stepped, digest()])
    edited, stepped, digests = zip(*map(msgspec.json.decode, loop.gather_bytes(own, "ends training")), strict=True)
    were_equal = len(loop.client.grouping.groups) == 1 or not any(stepped)
    if any(edited) or (were_equal and len(set(digests)) > 1):
        loop.client.wait_responses()
        loop.client.wait_for_workers("the other workers' last pushes")
        publish_values(steps)


def publish_values(steps: Steps) -> None:
    """Replace the weights of servers that run the optimizer, and of all workers, by the first worker's. Collective."""
    client = steps.worker.client
    if steps.worker.worker_index == 0:
        values = ShardParameters([param for model in steps.models for param in model.params])
        upload_values(client, ((shard.key, values.read(shard)) for shard in client.route.shards))
    steps.site.update.finish()


def _stage_residuals(steps: Steps, stage: ShardStage, residuals: Residuals) -> dict[str, Mapping[int, Array]]:
    """Stage the residuals of the group's sum, and return them by their names in the checkpoint."""
    worker = steps.worker
    named = {f"{RESIDUAL}{worker.worker_index}": residuals.push, _RESPONSE: residuals.response}
    for shard in worker.client.route.shards:
        for name, by_tensor in named.items():
            if any(piece.tensor in by_tensor for piece in shard.pieces):
                stage.add(shard, name, [(0, shard_range(shard, by_tensor))])
    return named


def _stage_state(steps: Steps, stage: ShardStage, transfer: StateTransfer) -> list[dict[str, Any]]:
    """Stage this worker's shards, and return the remainder of the optimizers' state."""
    stage.has_values = not isinstance(steps.site.update, LocalUpdate)
    stage.has_optimizer = True
    remainders, state_of = transfer.split_state()
    for shard in steps.worker.client.own_shards():
        if stage.has_values:
            stage.add(shard, VALUES, transfer.values.parts(shard))
        large, small = file_layout(shard, state_of(shard))
        for name, parts in large.items():
            stage.add(shard, name, parts)
        stage.add_small(shard, small)
    return remainders


def _restore_on_workers(steps: Steps, transfer: StateTransfer, saved: Mapping[str, Any]) -> None:
    """Load values and optimizer state on the first worker, and each worker's own residuals.

    If the number of workers has changed, or the servers ran the optimizer, the first worker takes the residuals' sum.
    """
    worker = steps.worker
    reducer = transfer.reducer
    is_first = worker.worker_index == 0
    total = transfer.download(saved.get("optimizers")) if is_first else {}
    if reducer is None:
        return
    if saved.get("num_workers") != worker.num_workers:
        reducer.restore_residuals(Residuals(total, {}))
        return
    reducer.restore_residuals(_download_residuals(steps, transfer, saved["late_residuals"]))


def _download_residuals(steps: Steps, transfer: StateTransfer, saved_late: Mapping[str, Any]) -> Residuals:
    """Return this worker's own residuals of the group's sum."""
    worker = steps.worker
    is_first = worker.worker_index == 0
    late = {key: index for index, key in _late_params(steps, transfer).items()}
    residuals = []
    for name in (f"{RESIDUAL}{worker.worker_index}", _RESPONSE):
        shards = transfer.lossy_shards() if is_first or name != _RESPONSE else []
        found = download_shards(worker.client, [shard.key for shard in shards], name)
        own = transfer.by_tensor({key: arrays.get(name) for key, arrays in found.items()})
        own |= {late[key]: each for key, each in saved_late.get(name, {}).items() if key in late}
        residuals.append(own)
    return Residuals(*residuals)


def _late_params(steps: Steps, transfer: StateTransfer) -> dict[int, tuple[int, int]]:
    """Map the reducer's index of each parameter that servers do not hold to its optimizer index and number there."""
    params = transfer.reducer.params if transfer.reducer is not None else []
    keys = {
        id(param): (index, number)
        for index, model in enumerate(steps.models)
        for number, param in enumerate(model.all_params)
    }
    num_registered = sum(len(model.params) for model in steps.models)
    return {index: keys[id(params[index])] for index in range(num_registered, len(params))}


# The models' part of a checkpoint besides the trained parameters: buffers, extra state, and what the script froze.

logger = logging.getLogger(__name__)


class ModelState:
    """Saves and restores the models of one worker. Create it before training or restoring changes them."""

    def __init__(self, steps: Steps) -> None:
        self._buffers = steps.buffers
        self._modules = list(dict.fromkeys(model.module for model in steps.models))
        self._params = {
            f"{index}.{plain_name(name)}": param
            for index, module in enumerate(self._modules)
            for name, param in module.named_parameters()
        }
        self._is_first = steps.worker.worker_index == 0
        self._initial_shapes = _shapes(self._buffers.persistent)
        self._initial_flags = {name: param.requires_grad for name, param in self._params.items()}
        self._unsavable: set[str] = set()

    def save(self) -> dict[str, Any]:
        """Return the fields for a checkpoint."""
        buffers = self._buffers.persistent
        flags = self._initial_flags
        return {
            "buffers": list(buffers.values()),
            "buffer_names": list(buffers),
            "initial_shapes": self._initial_shapes,
            "extra": [self._savable(read_extra_state(module)) for module in self._modules],
            "trainable": {name: not flags[name] for name, p in self._params.items() if p.requires_grad != flags[name]},
        }

    def check(self, saved: Mapping[str, Any]) -> None:
        """Raise `ConfigError` unless the models have the buffers that they had at the start or in the checkpoint."""
        if self._initial_shapes not in (saved.get("initial_shapes"), _shapes(self._saved_buffers(saved))):
            raise ConfigError("cannot resume from the checkpoint: its model has other buffers; build the same model")

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the fields from `save`."""
        self._buffers.load(self._saved_buffers(saved))
        for module, extra in zip(self._modules, saved.get("extra", ()), strict=False):
            write_extra_state(module, extra)
        for name, is_trained in saved.get("trainable", {}).items():
            if name in self._params:
                self._params[name].requires_grad_(is_trained)

    def hold(self) -> Callable[[], None]:
        """Return a function that puts the models back to their current state, including all parameters."""
        state = self.save() | {"trainable": {name: param.requires_grad for name, param in self._params.items()}}
        undo = Undo([state, self._params])

        def put_back() -> None:
            undo()
            self.restore(state)

        return put_back

    def _saved_buffers(self, saved: Mapping[str, Any]) -> dict[str, Any]:
        if "buffer_names" in saved:
            return dict(zip(saved["buffer_names"], saved["buffers"], strict=True))
        # Without names, a checkpoint has the non-persistent buffers too.
        names = list(self._buffers.tensors)
        persistent = self._buffers.persistent
        if len(names) != len(saved["buffers"]):
            return {str(index): each for index, each in enumerate(saved["buffers"])}
        return {name: each for name, each in zip(names, saved["buffers"], strict=True) if name in persistent}

    def _savable(self, extra: dict[str, Any]) -> dict[str, Any]:
        found = {}
        for name, value in extra.items():
            try:
                pack_tree(value, name=f"{name!r} of the model's state_dict")
                found[name] = value
            except ConfigError as error:
                if name not in self._unsavable and self._is_first:
                    logger.warning("%s. It is reinitialized when the job resumes", error)
                self._unsavable.add(name)
        return found


def _shapes(tensors: Mapping[str, Any]) -> dict[str, list[int]]:
    return {name: list(tensor.data.shape) for name, tensor in tensors.items()}  # a lazy tensor has no shape
