"""The entries of a model's ``state_dict`` that are neither parameters nor buffers.

They come from ``get_extra_state``, from hooks, and from overridden methods.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from hpcps.core.names import plain_name
from hpcps.engine.intercept.read_patches import unwatched
from hpcps.engine.state.stateful import on_devices_of
from hpcps.engine.state.undo import Undo

__all__ = ["read_extra_state", "write_extra_state"]


@unwatched()
def read_extra_state(model: torch.nn.Module) -> dict[str, Any]:
    """Return the extra entries by their plain names."""
    model = _uncompiled(model)
    tensors = [*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)]
    names = {name for name, _ in tensors}
    addresses = {_address(tensor) for _, tensor in tensors} - {0}
    entries = model.state_dict().items()
    return {plain_name(key): value for key, value in entries if key not in names and _address(value) not in addresses}


def write_extra_state(model: torch.nn.Module, extra: Mapping[str, Any]) -> None:
    """Load extra entries through the model's own ``load_state_dict``. Parameters and buffers keep their values."""
    if not extra:
        return
    model = _uncompiled(model)
    state = model.state_dict()
    keys = {plain_name(key): key for key in state}
    for name, value in extra.items():
        key = keys.get(name, name)
        state[key] = on_devices_of(state.get(key), value)
    undo = Undo([*model.parameters(), *model.buffers()])  # a hook may convert them with a loss
    if type(model).load_state_dict is not torch.nn.Module.load_state_dict:
        model.load_state_dict(state)
    else:
        for key, param in model.named_parameters(remove_duplicate=False):
            if not param.numel():  # the placeholder of an embedding table
                state.pop(key, None)
        model.load_state_dict(state, strict=False)
    undo()


def _uncompiled(model: torch.nn.Module) -> torch.nn.Module:
    inner = model._modules.get("_orig_mod")
    return model if inner is None else inner


def _address(value: object) -> int:
    return value.data_ptr() if isinstance(value, torch.Tensor) and value.layout == torch.strided else 0
