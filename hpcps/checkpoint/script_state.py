"""The worker's part of a checkpoint: counters, RNG state, buffers, parameter groups, and the script's own objects.

To add a field, write it in `ScriptState._pack` and read it in `ScriptState.restore`, with a default for checkpoints
that lack it. Parameters and optimizer state are in ``update_state.py``.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, Protocol

import torch

from hpcps.checkpoint.client import CheckpointClient
from hpcps.checkpoint.export import describe_modules
from hpcps.checkpoint.rng_state import RngState
from hpcps.checkpoint.update_state import restore_update, save_update
from hpcps.errors import ConfigError
from hpcps.torch.hooks import StepHooks
from hpcps.torch.rng import WorkerRng
from hpcps.torch.serialization import pack_tree, unpack_tree
from hpcps.torch.steps import Steps
from hpcps.torch.trained_model import TrainedModel
from hpcps.worker.path_trials import restore_reductions

__all__ = ["ScriptState", "SnapshotHooks"]

logger = logging.getLogger(__name__)

_NOT_RESTORED = ("params", "foreach", "fused")
"""Entries of a parameter group that keep this attempt's values, because it may run on other hardware."""


class SnapshotHooks(Protocol):
    """A feature whose state is on the servers, which save it."""

    def settle(self) -> None:
        """Wait until the servers have applied all that the feature pushed."""

    def invalidate(self) -> None:
        """Drop cached server state: the servers have read a checkpoint."""

    def excluded(self) -> AbstractContextManager[None]:
        """Return a context in which the ``state_dict`` of a module omits the feature's state."""


class ScriptState(StepHooks):
    """Saves and restores one worker's training script.

    Args:
        steps: this worker's.
        checkpoints: has the settings and the script's own objects.
        snapshot_hooks: of the other features.
    """

    def __init__(self, steps: Steps, checkpoints: CheckpointClient, *, snapshot_hooks: Sequence[SnapshotHooks]) -> None:
        self._steps = steps
        self._worker = steps.worker
        self._models = steps.models
        self._checkpoints = checkpoints
        self._snapshot_hooks = snapshot_hooks
        self._rng = RngState(steps.worker.worker_index)
        self._restored_groups: list[set[int]] = []
        """Parameter ids of each group that `restore` has added, until the script adds that group again."""

    def check_savable(self) -> None:
        """Serialize the state once, so that an object that cannot be saved fails now, not at the first checkpoint."""
        self._warn_of_scheduler()
        if self._steps.gradients.is_between_steps:
            self._steps.site.update.settle()
            self._pack(between_epochs=False, on_workers={})

    def save(self, *, between_epochs: bool) -> bytes | None:
        """Return this worker's serialized state, or None in the middle of a step."""
        if not self._steps.gradients.is_between_steps:
            return None
        on_workers = save_update(self._steps)
        for hook in self._snapshot_hooks:
            hook.settle()
        return self._pack(between_epochs=between_epochs, on_workers=on_workers)

    def restore(self, data: bytes) -> None:
        """Restore what `save` returned, and the parameters that the servers have read. Collective over the workers.

        Raises:
            ConfigError: the checkpoint does not fit the script, its model or the mode.
        """
        saved, steps, client = unpack_tree(data), self._steps, self._worker.client
        self._check(saved)
        if saved.get("num_workers") == self._worker.num_workers:
            restore_reductions(client, saved.get("reductions", {}))
            client.links.restore(saved.get("racks", {}))
        if saved.get("lacks_memory"):
            steps.site.assume_low_memory(steps.gradients)
        self._restore_late_params(saved)
        steps.find_parameters()
        for hook in self._snapshot_hooks:
            hook.invalidate()
        restore_update(steps, saved.get("on_workers", {}))
        steps.site.note_state(has_fitted=bool(saved.get("on_workers")))
        with self._without_features():
            self._restore_script(saved)

    # --- step hooks ------------------------------------------------------------------------------------

    def begin_epoch(self, rng: WorkerRng | None) -> None:
        self._rng.begin_epoch(rng)

    def cancel_epoch(self) -> None:
        self._rng.cancel_epoch()

    def before_fetch(self) -> None:
        if self._checkpoints.config.dir:
            self._rng.record()

    def has_added_group(self, params: Sequence[torch.Tensor]) -> bool:
        ids = set(map(id, params))
        if was_restored := ids in self._restored_groups:
            self._restored_groups.remove(ids)
        return was_restored

    # --- fields ----------------------------------------------------------------------------------------

    def _pack(self, *, between_epochs: bool, on_workers: dict[str, Any]) -> bytes:
        steps, models, metrics, client = self._steps, self._models, self._worker.metrics, self._worker.client
        params, buffers = [param for model in models for param in model.params], steps.buffers.tensors
        objects = self._checkpoints.objects
        with self._without_features():
            state = {
                "counts": [metrics.epoch, metrics.num_steps, metrics.num_samples, steps.num_steps],
                "random": self._rng.save(between_epochs=between_epochs),
                "scale": steps.precision.save(),
                "buffers": buffers,
                "groups": [model.numbered_groups for model in models],
                "kept": {name: each if isinstance(each, dict) else each.state_dict() for name, each in objects.items()},
                "numbers": [model.numbers for model in models],
                "shapes": [param.detach().to("meta") for param in params],
                "models": describe_modules(dict.fromkeys(model.module for model in models), [*params, *buffers]),
                "late": [_describe_late_params(model) for model in models],
                "reductions": client.reductions,
                "num_workers": self._worker.num_workers,
                "racks": client.links.describe(),
                "on_workers": on_workers,
                "lacks_memory": steps.site.lacks_memory,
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
        if [each.shape for each in self._steps.buffers.tensors] != [each.shape for each in saved["buffers"]]:
            raise ConfigError("cannot resume from the checkpoint: its model has other buffers; build the same model")
        if any(each["is_trained"] for late in saved.get("late", ()) for each in late.values()):
            self._steps.site.check_can_add(
                "resume a job that unfroze or added parameters", "resume it in the mode that saved it"
            )

    def _restore_late_params(self, saved: dict[str, Any]) -> None:
        """Add the parameter groups, and unfreeze the parameters, that the script had added or unfrozen."""
        for model, groups, late in zip(self._models, saved["groups"], saved.get("late", ()), strict=False):
            by_name = dict(model.module.named_parameters())
            for group in groups[len(model.param_groups) :]:
                names = [late[number]["name"] for number in group["params"]]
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
        self._warn_of_scheduler()
        steps, metrics = self._steps, self._worker.metrics
        metrics.epoch, metrics.num_steps, metrics.num_samples, steps.num_steps = saved["counts"]
        for buffer, values in zip(steps.buffers.tensors, saved["buffers"], strict=True):
            buffer.data.copy_(values)
        for model, groups in zip(self._models, saved["groups"], strict=True):
            for group, old in zip(model.param_groups, groups, strict=False):
                if group.get("lr") != old.get("lr") and "initial_lr" not in group and self._worker.worker_index == 0:
                    text = "the learning rate is %g, as it was saved; the script has %g"
                    logger.warning(text, old.get("lr"), group.get("lr"))
                group.update({name: value for name, value in old.items() if name not in _NOT_RESTORED})
        for name, each in self._checkpoints.objects.items():
            (each.update if isinstance(each, dict) else each.load_state_dict)(saved["kept"][name])
        self._rng.restore(saved["random"])
        steps.precision.resume_from(saved["scale"])

    def _warn_of_scheduler(self) -> None:
        scheduled = any("initial_lr" in group for model in self._models for group in model.param_groups)
        objects = self._checkpoints.objects.values()
        is_saved = any(isinstance(each, torch.optim.lr_scheduler.LRScheduler) for each in objects)
        if scheduled and not is_saved and self._worker.worker_index == 0:
            logger.warning(
                "checkpoints lack the learning-rate schedule, which restarts when the job resumes; call"
                " job.checkpoint(schedule=schedule) after creating it, and pass the script's other state too, such as"
                " weight averages or its best result"
            )

    @contextmanager
    def _without_features(self) -> Iterator[None]:
        with ExitStack() as stack:
            for hook in self._snapshot_hooks:
                stack.enter_context(hook.excluded())
            yield


def _describe_late_params(model: TrainedModel) -> dict[int, dict[str, Any]]:
    """Describe the optimizer's parameters that were frozen at first or added later, by number.

    The values of those that belong to the model are saved with its buffers.
    """
    names, planned = {id(param): name for name, param in model.module.named_parameters()}, set(model.numbers)
    return {
        number: {
            "name": names.get(id(param)),
            "is_trained": param.requires_grad,
            "values": None if id(param) in names else param,
        }
        for number, param in enumerate(model.all_params)
        if number not in planned
    }
