"""Refuses a learning-rate schedule that a resume would not continue: one that is not saved, or one that has changed.

Training changes many hyperparameters, so a resumed script's are compared with those that the first attempt began with.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from hpcps.core.instances import subclasses
from hpcps.engine.state.undo import walk
from hpcps.errors import ConfigError

__all__ = ["NOT_RESTORED", "check_hyperparameters", "check_schedulers", "list_hyperparameters"]

NOT_RESTORED = ("params", "foreach", "fused")
"""Entries of a parameter group that keep this attempt's values, because it may run on other hardware."""

_MAX_CHANGES = 5
_MAX_CHARS = 400
"""A value with a longer text is data, not a hyperparameter."""


def check_schedulers(param_groups: Sequence[object], objects: Mapping[str, Any]) -> None:
    """Raise `ConfigError` if a scheduler of these optimizers' ``param_groups`` is not among the saved objects.

    An optimizer does not know its schedulers, and ``ReduceLROnPlateau`` leaves no trace in it. So they are found as
    the objects that refer to a scheduler class, which takes about a tenth of a second.
    """
    saved = {id(each) for _, each in _schedulers(objects)}
    kinds = [kind for kind in subclasses([object]) if _is_scheduler(kind)]
    for each in (each for each in gc.get_referrers(*kinds) if type(each) in kinds and id(each) not in saved):
        groups = getattr(getattr(each, "optimizer", None), "param_groups", None)
        if any(groups is own for own in param_groups):
            raise ConfigError(
                f"cannot save the job: its {type(each).__name__} is in no checkpoint, and would start again when the"
                " job resumes; create it before training, and then call job.checkpoint(schedule=schedule). Pass the"
                " script's other state too, such as weight averages or its best result"
            )


def list_hyperparameters(groups: Sequence[Mapping[str, Any]], objects: Mapping[str, Any]) -> dict[str, str]:
    """Return the plain values of parameter groups and of the schedulers among some objects as text, by description."""
    values = {}
    for index, group in enumerate(groups):
        where = f" of parameter group {index}" if index else ""
        values[f"the learning rate{where}"] = group.get("initial_lr", group.get("lr"))
        for name in (name for name in group if name not in (*NOT_RESTORED, "lr", "initial_lr", "param_names")):
            values[f"{name}{where}"] = group[name]
    for owner, scheduler in _schedulers(objects):
        values[f"the class of {owner}"] = type(scheduler).__name__
        for name, value in vars(scheduler).items():
            if name == "_milestones" or not (name.startswith("_") or name == "base_lrs"):
                values[f"{name.lstrip('_')} of {owner}"] = value
    texts = {name: _text(value) for name, value in values.items()}
    return {name: text for name, text in texts.items() if text is not None and len(text) <= _MAX_CHARS}


def check_hyperparameters(
    script: Mapping[str, str],
    initial: Mapping[str, str],
    groups: Sequence[Mapping[str, Any]],
    objects: Mapping[str, Any],
) -> None:
    """Raise `ConfigError` if a resumed script asks for values that are neither its first attempt's nor the saved ones.

    Args:
        script: what `list_hyperparameters` has returned before the checkpoint was restored.
        initial: the same for the first attempt.
        groups: the restored parameter groups.
        objects: the script's restored objects.
    """
    saved = list_hyperparameters(groups, objects)
    changes = [
        f"{name} was {initial[name]}, now {value}"
        for name, value in script.items()
        if name in initial and value != initial[name] and (value != saved.get(name) or name.startswith("the class"))
    ]
    for owner, each in _schedulers(objects):  # a function is not saved, so it must give the saved rate again
        if isinstance(each, torch.optim.lr_scheduler.LambdaLR) and each.last_epoch > 0:
            for base, function, old in zip(each.base_lrs, each.lr_lambdas, each.get_last_lr(), strict=True):
                if not math.isclose(new := base * function(each.last_epoch), old, rel_tol=1e-6):
                    changes.append(f"the rate at step {each.last_epoch} of {owner} was {old:.6g}, now {new:.6g}")
    if changes:
        raise ConfigError(
            f"cannot resume from the checkpoint: {', '.join(changes[:_MAX_CHANGES])}; restore that, or change it after"
            " job.checkpoint. For a new schedule on the saved weights, use another directory and --start-from"
        )


def _schedulers(objects: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the schedulers among objects and within them, as in ``SequentialLR`` or a wrapper, with descriptions."""
    for name, each in objects.items():
        if _is_scheduler(type(each)):
            yield name, each
        if hasattr(each, "state_dict") and not isinstance(each, torch.nn.Module | torch.optim.Optimizer):
            inner = [part for part in walk(getattr(each, "__dict__", {})) if _is_scheduler(type(part))]
            yield from _schedulers({f"part {len(inner) - at} of {name}": part for at, part in enumerate(inner)})


def _is_scheduler(kind: type) -> bool:
    """By name, to include the schedulers of libraries such as timm, which share no base class with torch's."""
    return any(base.__name__.endswith("Scheduler") and "state_dict" in vars(base) for base in kind.__mro__)


def _text(value: Any) -> str | None:
    if getattr(value, "shape", None) == ():
        value = value.item()
    if isinstance(value, int | float) and not isinstance(value, bool):
        return f"{value:.12g}"
    if value is None or isinstance(value, bool | str):
        return repr(value)
    if not isinstance(value, list | tuple | dict) or len(value) > _MAX_CHARS:
        return None
    texts = [_text(each) for each in (value.items() if isinstance(value, dict) else value)]
    return None if None in texts else f"({', '.join(map(str, texts))})"
