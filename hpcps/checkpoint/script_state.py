"""The worker's part of a checkpoint: counters, RNG state, buffers, parameter groups, and the script's own objects.

To add a field, write it in `ScriptState._pack` and read it in `ScriptState.restore`, with a default for checkpoints
that lack it. The models and the optimizer state are in ``update_state.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import torch

from hpcps.checkpoint.client import CheckpointClient
from hpcps.checkpoint.export import describe_modules
from hpcps.checkpoint.export_file import as_bytes
from hpcps.checkpoint.hooks import SnapshotHooks
from hpcps.checkpoint.hyperparameters import NOT_RESTORED, check_hyperparameters, check_schedulers, list_hyperparameters
from hpcps.checkpoint.replay import RANDOM, Values
from hpcps.checkpoint.staging import ShardStage
from hpcps.checkpoint.update_state import ModelState, publish_edits, restore_update, save_update
from hpcps.checkpoint.warm_start import WarmStart
from hpcps.core.names import plain_name
from hpcps.engine.device.rng import WorkerRng, read_random, write_random
from hpcps.engine.gradient.hooks import StepHooks
from hpcps.engine.model.trained_model import State, TrainedModel
from hpcps.engine.state.serialization import pack_tree, unpack_tree
from hpcps.engine.state.stateful import (
    MAX_SMALL_ITEMS,
    check_stateful,
    hold_dict,
    is_generator,
    is_small,
    on_devices_of,
    plain_states,
    read_state,
    restore_state,
    with_types_of,
    write_state,
)
from hpcps.engine.state.undo import Undo, assign_
from hpcps.engine.step.steps import Steps
from hpcps.errors import ConfigError
from hpcps.kernels import checksum

__all__ = ["RngState", "ScriptState", "SnapshotHooks"]

_TOO_LARGE = b""
"""In `Values`, a value that exists but is not rewound."""


class RngState:
    """The state of one worker's generators from before the loader read the current batch.

    With it, a resumed run draws the same random numbers as an uninterrupted one. It covers the global generators and
    those that the script has registered. A restored state takes effect only when the script reaches the place of the
    checkpoint, so that its setup code draws the same numbers in every attempt.

    Attributes:
        streams: this worker's, in the latest training epoch; None with a single worker.
        named: the recorded states of the script's generators.
    """

    def __init__(self, worker_index: int) -> None:
        self.streams: WorkerRng | None = None
        self.named: dict[str, Any] = {}
        self._worker_index = worker_index
        self._generators: dict[str, Any] = {}
        self._states = read_random()
        self._saved: dict[str, Any] = {}

    def track(self, objects: Mapping[str, Any]) -> None:
        """Cover the generators among the script's objects too."""
        self._generators = {name: each for name, each in objects.items() if is_generator(each)}

    def read(self) -> tuple[Any, dict[str, Any]]:
        """Return the current states of the global and of the script's generators."""
        return read_random(), {name: read_state(each) for name, each in self._generators.items()}

    def write(self, states: Any, named: Mapping[str, Any]) -> None:
        """Set the states that `read` returned; with ``states=None`` only those of the script's generators."""
        if states is not None:
            write_random(states)
        for name, each in self._generators.items():
            write_state(each, named[name])

    def record(self) -> None:
        """Record the state before a batch is read."""
        self._states, self.named = self.read()

    def save(self, *, between_epochs: bool) -> dict[str, Any]:
        """Return the global state for a checkpoint. Between epochs all workers have the same, marked by worker -1."""
        if between_epochs:
            self.record()
            return {"worker": -1, "states": self._states, "seeds": []}
        seeds = self.streams.seeds if self.streams is not None else []
        return {"worker": self._worker_index, "states": self._states, "seeds": seeds}

    def restore(self, saved: Mapping[str, Any], kept: Mapping[str, Any]) -> None:
        """Keep what `save` returned, and the saved states of the script's objects, for `apply`."""
        self._saved = {**saved, "named": {name: kept[name] for name in self._generators}}

    def apply(self) -> None:
        """Set the restored state. A worker that the saved job did not have keeps its own global streams."""
        saved = self._saved
        if self.streams is not None and saved["seeds"]:
            self.streams.seeds = saved["seeds"]
        self.write(saved["states"] if saved["worker"] in (-1, self._worker_index) else None, saved["named"])


def _write_entry(owner: dict[Any, Any], key: object, data: bytes | None) -> None:
    """Set an entry, or remove it for None. A list or dict is changed in place: the script may hold it."""
    if data is None:
        owner.pop(key, None)
        return
    value = with_types_of(owner, {key: unpack_tree(data)})[key]
    if isinstance(value, list | dict) and type(owner.get(key)) is type(value):
        assign_(owner[key], on_devices_of(owner[key], value))
    else:
        owner[key] = on_devices_of(owner.get(key), value)


class ScriptState(StepHooks):
    """Saves and restores one worker's training script.

    Args:
        steps: this worker's optimizer steps.
        checkpoints: has the settings and the script's own objects.
        tables: the job's embedding tables, whose rows the servers save.
    """

    def __init__(self, steps: Steps, checkpoints: CheckpointClient, *, tables: SnapshotHooks) -> None:
        self._steps = steps
        self._worker = steps.worker
        self._models = steps.models
        self._checkpoints = checkpoints
        self._tables = tables
        self._rng = RngState(steps.worker.worker_index)
        self._model_state = ModelState(steps)
        self._restored_groups: list[set[int]] = []
        """Parameter ids of each group that `restore` has added, until the script adds that group again."""
        self._initial: dict[str, str] = {}
        """The hyperparameters that the first attempt began with."""
        self._server_states: dict[TrainedModel, State] = {}
        """The optimizer state on the servers that the script has replaced since `hold`."""
        self._held_steps = -1

    @property
    def _groups(self) -> list[dict[str, Any]]:
        return [group for model in self._models for group in model.param_groups]

    def start(self) -> None:
        """Record how the script begins, before anything is restored.

        Raises:
            ConfigError: one of its objects has no state that can be restored.
        """
        objects = self._checkpoints.objects
        for name, each in objects.items():
            check_stateful(name, each)
        self._rng.track(objects)
        self._model_state = ModelState(self._steps)
        self._initial = list_hyperparameters(self._groups, objects)

    def check_savable(self) -> None:
        """Serialize the state once, so that an object that cannot be saved fails now, not at the first checkpoint."""
        if self._steps.gradients.is_between_steps:
            self._steps.site.update.settle()
            self._pack(between_epochs=True, on_workers={}, loop={})

    def check_schedulers(self) -> None:
        """Raise `ConfigError` if an optimizer has a scheduler that checkpoints would lack."""
        check_schedulers([model.param_groups for model in self._models], self._checkpoints.objects)

    def digest(self) -> tuple[int, int]:
        """Hash the models' parameters with the rows that the script has loaded, and all else in their state dicts."""
        with self._tables.excluded():
            state = self._model_state.save()
        buffers = [checksum(as_bytes(each)) for each in state["buffers"] if not each.is_meta]
        weights = self.digest_weights() + sum(self._tables.loaded.values())
        return weights, hash((*buffers, *state["buffer_names"], pack_tree(state["extra"])))

    def digest_weights(self) -> int:
        """The script may have replaced parameters, as by ``load_state_dict(assign=True)``."""
        params = {id(each): each for model in self._models for each in (*model.params, *model.module.parameters())}
        return hash(tuple(checksum(as_bytes(each)) for each in params.values() if not each.is_meta))

    def publish_edits(self, *, has_stepped: bool) -> None:
        """Make the script's last changes to the weights count, wherever the optimizer runs. Collective."""
        publish_edits(self._steps, self._checkpoints.loop, self.digest_weights, has_stepped=has_stepped)

    def save(self, stage: ShardStage, *, between_epochs: bool, loop: dict[str, Any]) -> bytes | None:
        """Return this worker's serialized state with the fields of its ``loop``, or None in the middle of a step.

        What it saves by shard goes to the ``stage``.
        """
        if not self._steps.gradients.is_between_steps:
            return None
        on_workers = save_update(self._steps, stage)
        self._tables.settle()
        return self._pack(between_epochs=between_epochs, on_workers=on_workers, loop=loop)

    def restore(self, data: bytes) -> dict[str, Any]:
        """Restore what `save` returned, and the parameters that the servers have read. Collective over the workers.

        Returns: the fields of the loop. The RNG state waits for `apply_random`.

        Raises:
            ConfigError: the checkpoint does not fit the script, its model or the mode.
        """
        saved = unpack_tree(data)
        steps = self._steps
        client = self._worker.client
        self._check(saved)
        if saved.get("num_workers") == self._worker.num_workers:
            client.reductions |= saved.get("reductions", {})
            client.links.restore(saved.get("racks", {}))
        self._restore_late_params(saved)
        steps.find_parameters()
        self._tables.invalidate()
        self._tables.loaded.clear()
        for table, is_seeded in enumerate(saved.get("seeded", ())):
            if not is_seeded:
                self._tables.note_loaded(table, is_seeded=False)
        restore_update(steps, saved.get("on_workers", {}))
        with self._tables.excluded():
            self._restore_script(saved)
        return dict(saved.get("loop", {}))

    def start_from(self, path: str) -> None:
        """Load what fits from another job's checkpoint or export. Collective over the workers."""
        with self._tables.excluded():
            WarmStart(self._steps, self._tables).run(path)

    # --- called by Replay ------------------------------------------------------------------------------

    @property
    def num_steps(self) -> int:
        """The script's calls of ``step``, over all optimizers and attempts."""
        return self._steps.num_steps

    def apply_random(self) -> None:
        """Set the generators to their restored state."""
        self._rng.apply()

    def read_values(self) -> Values:
        """Return the RNG state, the entries of the parameter groups, and the script's small objects."""
        objects = self._checkpoints.objects
        found: dict[tuple[Any, ...], Any] = {RANDOM: self._rng.read()}
        for index, group in enumerate(self._groups):
            found |= {("group", index, key): value for key, value in group.items() if key not in NOT_RESTORED}
        with self._tables.excluded():
            for name, state in plain_states(objects).items():
                if isinstance(objects[name], dict) and len(state) <= MAX_SMALL_ITEMS:
                    found |= {("kept", name, key): state[key] for key in state}
                else:
                    found["kept", name] = state
        values: Values = {}
        for place, value in found.items():
            kind, *_ = place
            with suppress(ConfigError):  # the next checkpoint reports it
                values[place] = pack_tree(value) if kind != "kept" or is_small(value) else _TOO_LARGE
        return values

    def write_values(self, values: Values) -> None:
        """Set some of the values from `read_values`."""
        groups = self._groups
        objects = self._checkpoints.objects
        for place, data in values.items():
            if data == _TOO_LARGE:
                continue
            match place:  # checkpoints store places as plain tuples
                case ("random",) if data is not None:
                    self._rng.write(*unpack_tree(data))
                case ("group", index, key) if data is not None:
                    _write_entry(groups[index], key, data)
                case ("kept", name) if data is not None:
                    restore_state(objects[name], unpack_tree(data))
                case ("kept", name, key) if values.get(("kept", name)) != _TOO_LARGE:
                    _write_entry(objects[name], key, data)

    def hold(self) -> Callable[[], None]:
        """Return a function that puts models, optimizers and the script's objects back to their current state."""
        site = self._steps.site
        objects = {name: each for name, each in self._checkpoints.objects.items() if not self._is_covered(each)}
        dicts = [hold_dict(objects.pop(name)) for name in list(objects) if isinstance(objects[name], dict)]
        with self._tables.excluded():
            put_models_back = self._model_state.hold()
            states = {name: read_state(objects[name]) for name in objects}
        groups = [dict(group) for group in self._groups]
        undo = Undo([states, [{**group, "params": None} for group in groups], self._params_outside()])
        moments = [{} if site.on_servers else dict(model.optimizer.state) for model in self._models]
        undo_moments = Undo(moments)
        self._held_steps = self.num_steps

        def put_back() -> None:
            undo()
            self._tables.put_back()
            for put_dict_back in dicts:
                put_dict_back()
            with self._tables.excluded():
                put_models_back()
                for name, state in states.items():
                    write_state(objects[name], state)
            for group, held in zip(self._groups, groups, strict=False):
                group.update(held)
            if not site.on_servers:
                undo_moments()
                for model, own in zip(self._models, moments, strict=True):
                    model.optimizer.state.clear()
                    model.optimizer.state.update(own)
            while self._server_states:
                if load := site.update.prepare_load(*self._server_states.popitem()):
                    load()

        return put_back

    # --- step hooks ------------------------------------------------------------------------------------

    def begin_epoch(self, rng: WorkerRng | None) -> None:
        self._rng.streams = rng

    def check_load(self, module: torch.nn.Module, state: Mapping[torch.Tensor, Mapping[str, Any]]) -> None:
        held = self._server_states
        site = self._steps.site
        if site.on_servers and self.num_steps == self._held_steps:
            for model in (each for each in self._models if each.module is module and each not in held):
                held[model] = site.update.state_of(model)

    def check_step(self, optimizer_index: int) -> None:
        if any(self._steps.gradients.state.last.computed):  # a batch that all members skip changes nothing
            self._checkpoints.before_step()

    def skip_batch(self) -> None:
        self._checkpoints.has_skipped = True

    def before_fetch(self) -> None:
        if self._checkpoints.config.dir:
            self._rng.record()

    def has_added_group(self, params: Sequence[torch.Tensor]) -> bool:
        ids = set(map(id, params))
        if was_restored := ids in self._restored_groups:
            self._restored_groups.remove(ids)
        return was_restored

    # --- fields ----------------------------------------------------------------------------------------

    def _pack(self, *, between_epochs: bool, on_workers: dict[str, Any], loop: dict[str, Any]) -> bytes:
        steps = self._steps
        models = self._models
        metrics = self._worker.metrics
        client = self._worker.client
        params = [param for model in models for param in model.params]
        objects = self._checkpoints.objects
        with self._tables.excluded():
            state = self._model_state.save()
            tensors = [*params, *state["buffers"]]
            state |= {
                "counts": [metrics.epoch, metrics.num_steps, metrics.num_samples, steps.num_steps],
                "random": self._rng.save(between_epochs=between_epochs),
                "scale": steps.precision.save(),
                "groups": [model.numbered_groups for model in models],
                "kept": {name: read_state(each) for name, each in objects.items()} | self._rng.named,
                "initial": self._initial,
                "loop": loop,
                "numbers": [model.numbers for model in models],
                "shapes": [param.detach().to("meta") for param in params],
                "models": describe_modules(dict.fromkeys(model.module for model in models), tensors),
                "late": [_describe_late_params(model) for model in models],
                "reductions": client.reductions,
                "num_workers": self._worker.num_workers,
                "racks": client.links.describe(),
                "on_workers": on_workers,
                "seeded": self._tables.seeded(),
            }
        return pack_tree(state)

    def _check(self, saved: dict[str, Any]) -> None:
        """Reject a checkpoint before any of it is restored."""
        objects = self._checkpoints.objects
        if objects.keys() != saved["kept"].keys():
            raise ConfigError(
                f"cannot resume from the checkpoint: got {', '.join(objects) or 'nothing'} for job.checkpoint to keep,"
                f" need {', '.join(saved['kept']) or 'nothing'}; pass the same names as when it was saved"
            )
        self._model_state.check(saved)
        if any(each["is_trained"] for late in saved.get("late", ()) for each in late.values()):
            self._steps.site.check_can_add(
                "resume a job that unfroze or added parameters", "resume it in the mode that saved it"
            )

    def _restore_late_params(self, saved: dict[str, Any]) -> None:
        """Add the parameter groups, and unfreeze the parameters, that the script had added or unfrozen."""
        for model, groups, late in zip(self._models, saved["groups"], saved.get("late", ()), strict=False):
            by_name = {plain_name(name): param for name, param in model.module.named_parameters()}
            for group in groups[len(model.param_groups) :]:
                names = [plain_name(late[number]["name"] or "") for number in group["params"]]
                if not all(name in by_name for name in names):
                    raise ConfigError(
                        "cannot resume from the checkpoint: its optimizer had a further parameter group, with"
                        " parameters from outside of the model; call optimizer.add_param_group before job.checkpoint"
                    )
                model.optimizer.add_param_group({**group, "params": [by_name[name] for name in names]})
                self._restored_groups.append({id(by_name[name]) for name in names})
            for number, param in enumerate(model.all_params):
                if number in late:
                    param.requires_grad_(late[number]["is_trained"])
                    if late[number]["values"] is not None:
                        param.data.copy_(late[number]["values"])

    def _restore_script(self, saved: dict[str, Any]) -> None:
        steps = self._steps
        metrics = self._worker.metrics
        metrics.epoch, metrics.num_steps, metrics.num_samples, steps.num_steps = saved["counts"]
        self._model_state.restore(saved)
        for model, groups in zip(self._models, saved["groups"], strict=True):
            for group, old in zip(model.param_groups, groups, strict=False):
                group.update(
                    {name: value for name, value in on_devices_of(group, old).items() if name not in NOT_RESTORED}
                )
        for name, each in self._checkpoints.objects.items():
            if not is_generator(each):
                restore_state(each, saved["kept"][name])
        self._rng.restore(saved["random"], saved["kept"])
        steps.precision.resume_from(saved["scale"])
        script = self._initial
        self._initial = saved.get("initial", {})
        check_hyperparameters(script, self._initial, self._groups, self._checkpoints.objects)

    def _is_covered(self, kept: object) -> bool:
        """Whether an object of the script is one of the job's own models or optimizers, or a generator."""
        groups = kept.param_groups if isinstance(kept, torch.optim.Optimizer) else None
        return is_generator(kept) or any(kept is model.module or groups is model.param_groups for model in self._models)

    def _params_outside(self) -> list[torch.Tensor]:
        """Return the optimizers' parameters that belong to no model."""
        inside = {id(param) for model in self._models for param in model.module.parameters()}
        return [param for model in self._models for param in model.all_params if id(param) not in inside]


def _describe_late_params(model: TrainedModel) -> dict[int, dict[str, Any]]:
    """Describe the optimizer's parameters that were frozen at first or added later, by number.

    The values of those that belong to the model are saved with its buffers.
    """
    names = {id(param): name for name, param in model.module.named_parameters()}
    registered = set(model.numbers)
    return {
        number: {
            "name": names.get(id(param)),
            "is_trained": param.requires_grad,
            "values": None if id(param) in names else param,
        }
        for number, param in enumerate(model.all_params)
        if number not in registered
    }
