"""Reads and writes the state of a script's objects: those with a ``state_dict``, containers, tensors and generators."""

from __future__ import annotations

import random
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch

from hpcps.core.names import plain_name
from hpcps.core.units import MiB
from hpcps.engine.intercept.read_patches import unwatched
from hpcps.engine.state.undo import Undo, assign_, walk
from hpcps.errors import ConfigError

__all__ = [
    "check_stateful",
    "hold_dict",
    "is_generator",
    "on_devices_of",
    "read_state",
    "restore_state",
    "is_small",
    "plain_states",
    "MAX_SMALL_ITEMS",
    "with_types_of",
    "write_state",
]

_MUTABLE = (dict, list, set, deque, torch.Tensor, np.ndarray)
"""Objects that are their own state."""
_NESTED = (dict, list, tuple)
_GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
_MAX_SMALL_BYTES = 4 * MiB
"""Tensor data that may be copied in every epoch."""
MAX_SMALL_ITEMS = 2048
"""The same for the entries of lists and dicts."""


def check_stateful(name: str, value: object) -> None:
    """Raise `ConfigError` unless the state of an object can be read and written in place."""
    if not isinstance(value, _MUTABLE + _GENERATORS) and not _has_state_dict(value):
        raise ConfigError(
            f"cannot save {name}: it is a {type(value).__name__}, need an object with state_dict and load_state_dict, a"
            f" random number generator, a tensor, a list or a dict; keep numbers and text in a dict, as in"
            f" job.checkpoint(state=state) with state = {{{name!r}: ...}}"
        )


def is_generator(value: object) -> bool:
    """Whether an object is a random number generator of torch, numpy or Python."""
    return issubclass(type(value), _GENERATORS)  # `isinstance` would run the code of a proxy


@unwatched()
def read_state(source: Any) -> Any:
    """Return the state of an object. It may share memory with the object."""
    if isinstance(source, _MUTABLE):
        return source
    if isinstance(source, torch.Generator | np.random.RandomState):
        return source.get_state()
    if isinstance(source, np.random.Generator):
        return source.bit_generator.state
    return source.getstate() if isinstance(source, random.Random) else source.state_dict()


def write_state(target: Any, state: Any) -> None:
    """Give an object a state from `read_state`. A dict keeps the keys that the state lacks."""
    if isinstance(target, dict):
        assign_(target, {**target, **on_devices_of(target, state)})
    elif isinstance(target, _MUTABLE):
        assign_(target, state)
    elif isinstance(target, torch.Generator | np.random.RandomState):
        target.set_state(state)
    elif isinstance(target, np.random.Generator):
        target.bit_generator.state = state
    elif isinstance(target, random.Random):
        target.setstate(state)
    elif isinstance(target, torch.nn.Module):
        keys = {plain_name(key): key for key in target.state_dict()}
        target.load_state_dict({keys.get(plain_name(key), key): value for key, value in state.items()})
    else:
        target.load_state_dict(state)


def restore_state(target: Any, saved: Any) -> None:
    """Like `write_state`, for a state that was read from a checkpoint."""
    is_plain = not isinstance(target, torch.nn.Module | torch.optim.Optimizer)
    write_state(target, with_types_of(read_state(target), saved) if is_plain else saved)


def hold_dict(target: dict[Any, Any]) -> Callable[[], None]:
    """Like `Undo`, but a list or dict that has replaced an entry since stays in place, and gets the held contents.

    The script may still refer to it, as after ``losses = state["losses"] = []``.
    """
    undo = Undo(target)
    held = {id(each): each for each in walk(target) if isinstance(each, list | dict)}

    def put_back() -> None:
        new = {key: each for key, each in target.items() if isinstance(each, list | dict) and id(each) not in held}
        undo()
        for key, each in new.items():
            if type(target.get(key)) is type(each):
                assign_(each, target[key])
                target[key] = each

    return put_back


def on_devices_of(current: Any, saved: Any) -> Any:
    """Move each tensor of a saved value to the device of the tensor that it replaces; dicts are changed in place."""
    if isinstance(current, torch.Tensor) and isinstance(saved, torch.Tensor):
        return saved.to(current.device)
    if isinstance(current, dict) and isinstance(saved, dict):
        for key in saved.keys() & current.keys():
            saved[key] = on_devices_of(current[key], saved[key])
    return saved


def with_types_of(current: Any, saved: Any) -> Any:
    """Give saved containers the types of those that they replace, since a checkpoint stores no class or function."""
    if isinstance(current, dict) and isinstance(saved, dict):
        factory = current.default_factory if isinstance(current, defaultdict) else None
        items = {
            key: with_types_of(current[key] if factory is None or key in current else factory(), each)
            if isinstance(each, _NESTED) and (key in current or factory is not None)
            else each
            for key, each in saved.items()
        }
        if isinstance(current, defaultdict):  # a subclass may take other arguments, so it becomes its base
            return defaultdict(factory, items)
        if isinstance(current, OrderedDict):
            return OrderedDict(items)
        assign_(saved, items)
        return saved
    if isinstance(current, list | tuple) and isinstance(saved, list | tuple) and current:
        if not any(isinstance(each, _NESTED) for each in saved) and not hasattr(current, "_make"):
            return saved
        entries = [with_types_of(current[min(index, len(current) - 1)], each) for index, each in enumerate(saved)]
        is_named = isinstance(saved, tuple) and hasattr(current, "_make") and len(current) == len(saved)
        return getattr(current, "_make")(entries) if is_named else type(saved)(entries)  # noqa: B009
    return saved


def plain_states(objects: Mapping[str, Any]) -> dict[str, Any]:
    """Return the states by name, without those of models, optimizers and generators."""
    excluded = (torch.nn.Module, torch.optim.Optimizer, *_GENERATORS)
    return {name: read_state(each) for name, each in objects.items() if not isinstance(each, excluded)}


def is_small(state: object) -> bool:
    """Whether a state is cheap enough to serialize in every epoch."""
    num_bytes = num_items = 0
    for each in walk(state):
        if isinstance(each, torch.Tensor | np.ndarray):
            num_bytes += int(np.prod(each.shape)) * each.itemsize
        elif isinstance(each, dict | list | tuple | set | deque):
            num_items += len(each)
        if num_bytes > _MAX_SMALL_BYTES or num_items > MAX_SMALL_ITEMS:
            return False
    return True


def _has_state_dict(value: object) -> bool:
    return all(callable(getattr(value, name, None)) for name in ("state_dict", "load_state_dict"))
