"""What a worker says of its script in a checkpoint, and how a later attempt takes it back: counts, random numbers,
buffers, parameter groups, and whatever the script asked to keep. Parameters and optimizer state are the update's.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

import torch

from hpcps.checkpoint.export import describe_modules
from hpcps.errors import ConfigError
from hpcps.torch.buffers import BufferKeeper
from hpcps.torch.precision import Precision
from hpcps.torch.rng import RngState
from hpcps.torch.trained_model import TrainedModel
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["ScriptState"]

logger = logging.getLogger(__name__)


class ScriptState:
    """Of one worker.

    Args:
        loop: of this worker.
        models: all that it trains.
        precision: that it computes in.

    Attributes:
        buffers: of the models, and their parameters that servers do not hold.
        rng_state: of the random numbers.
    """

    def __init__(self, loop: TrainingLoop, models: Sequence[TrainedModel], precision: Precision) -> None:
        self._loop = loop
        self._models = models
        self._precision = precision
        self._params = [param for model in models for param in model.params]
        self.buffers = BufferKeeper(torch.nn.ModuleList([model.module for model in models]), self._params, loop)
        self.rng_state = RngState(loop.worker_index)
        self._num_groups = [len(model.param_groups) for model in models]
        self._restored: list[set[int]] = []
        """Ids of the parameters of each group that a checkpoint has added, until the script adds it again."""

    def describe(self, num_steps: int, *, between_epochs: bool) -> dict[str, Any]:
        """The state after so many optimizer steps."""
        metrics, models, buffers = self._loop.metrics, self._models, self.buffers.tensors
        return {
            "counts": [metrics.epoch, metrics.num_steps, metrics.num_samples, num_steps],
            "random": self.rng_state.save(between_epochs=between_epochs),
            "scale": self._precision.save(),
            "buffers": buffers,
            "groups": [model.numbered_groups for model in models],
            "kept": {
                name: each if isinstance(each, dict) else each.state_dict() for name, each in self._loop.kept.items()
            },
            "numbers": [model.numbers for model in models],
            "shapes": [param.detach().to("meta") for param in self._params],
            "models": describe_modules(dict.fromkeys(model.module for model in models), [*self._params, *buffers]),
            "late": [self._describe_late(model) for model in models],
        }

    def check(self, found: dict[str, Any]) -> None:
        """Before anything is taken of a checkpoint.

        Raises:
            ConfigError: the script keeps other things than it did, or its model has other buffers.
        """
        kept = self._loop.kept
        if kept.keys() != found["kept"].keys():
            raise ConfigError(
                f"cannot go on from the checkpoint: got {', '.join(kept) or 'nothing'} for job.checkpoint to keep, need"
                f" {', '.join(found['kept']) or 'nothing'}; give it the same names as when it was saved"
            )
        if [each.shape for each in self.buffers.tensors] != [each.shape for each in found["buffers"]]:
            raise ConfigError("cannot go on from the checkpoint: its model has other buffers; build the same model")

    def restore_trained(self, found: dict[str, Any]) -> None:
        """Add the parameter groups and unfreeze the parameters that the script had by then.

        Raises:
            ConfigError: such a group has a parameter that is none of the model's.
        """
        for model, groups, late in zip(self._models, found["groups"], found.get("late", ()), strict=False):
            by_name = dict(model.module.named_parameters())
            for group in groups[len(model.param_groups) :]:
                names = [late[number]["name"] for number in group["params"]]
                if not all(name in by_name for name in names):
                    raise ConfigError(
                        "cannot resume from the checkpoint: its optimizer had a further parameter group, with"
                        " parameters from outside of the model; call optimizer.add_param_group before job.checkpoint"
                    )
                model.optimizer.add_param_group({**group, "params": [by_name[name] for name in names]})
                self._restored.append({id(by_name[name]) for name in names})
            for number, param in enumerate(model.all_params):
                if number in late:
                    param.requires_grad_(late[number]["is_trained"])
                    if late[number]["values"] is not None:
                        param.data.copy_(late[number]["values"])

    def was_restored(self, params: Sequence[torch.Tensor]) -> bool:
        """True, once, if a checkpoint has added the group of these parameters that the script adds now."""
        ids = set(map(id, params))
        if is_there := ids in self._restored:
            self._restored.remove(ids)
        return is_there

    def restore(self, found: dict[str, Any]) -> int:
        """Take all else. Returns the optimizer steps that the script had made."""
        self.warn_of_schedules()
        metrics = self._loop.metrics
        metrics.epoch, metrics.num_steps, metrics.num_samples, num_steps = found["counts"]
        for buffer, saved in zip(self.buffers.tensors, found["buffers"], strict=True):
            buffer.data.copy_(saved)
        for model, groups in zip(self._models, found["groups"], strict=True):
            for group, saved in zip(model.param_groups, groups, strict=False):
                own, before = group.get("lr"), saved.get("lr")
                if own != before and "initial_lr" not in group and self._loop.worker_index == 0:
                    logger.warning("the learning rate is %g, as it was saved; the script has %g", before, own)
                group.update({name: value for name, value in saved.items() if name not in _OF_THE_DEVICE})
        for name, each in self._loop.kept.items():
            (each.update if isinstance(each, dict) else each.load_state_dict)(found["kept"][name])
        self.rng_state.resume_from(found["random"])
        self._precision.resume_from(found["scale"])
        return int(num_steps)

    def warn_of_schedules(self) -> None:
        """A schedule that is not saved would begin anew."""
        scheduled = any("initial_lr" in group for model in self._models for group in model.param_groups)
        kept = any(isinstance(each, torch.optim.lr_scheduler.LRScheduler) for each in self._loop.kept.values())
        if scheduled and not kept and self._loop.worker_index == 0:
            logger.warning(
                "checkpoints lack the learning-rate schedule, which begins anew when the job goes on from one; write"
                " job.checkpoint(schedule=schedule) after it is made, and name what else the script keeps, such as"
                " averages of the weights or its best result"
            )

    @staticmethod
    def _describe_late(model: TrainedModel) -> dict[int, dict[str, Any]]:
        """By number, the optimizer's parameters that were frozen at first or added later; buffers have the model's."""
        names, known = {id(param): name for name, param in model.module.named_parameters()}, set(model.numbers)
        return {
            number: {
                "name": names.get(id(param)),
                "is_trained": param.requires_grad,
                "values": None if id(param) in names else param,
            }
            for number, param in enumerate(model.all_params)
            if number not in known
        }


_OF_THE_DEVICE = ("params", "foreach", "fused")
"""Of a parameter group: what stays as this attempt has it, which may run on other hardware."""
