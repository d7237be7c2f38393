"""Converts server-side optimizer state to and from the layout of torch's ``state_dict``.

Servers store state per piece of a shard (``"<piece>/exp_avg"``); torch stores it per parameter, in its shape.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

import numpy as np
import torch

from hpcps.core.layout import Shard
from hpcps.engine.device.arrays import AS_TORCH
from hpcps.errors import ConfigError
from hpcps.worker.client import Array

__all__ = ["OptimizerStates", "check_shapes", "join_optimizer_state", "split_optimizer_state"]

OptimizerStates: TypeAlias = Mapping[int, Mapping[str, Array]]
"""State arrays by shard key and name."""


def join_optimizer_state(
    states: OptimizerStates, shards: Sequence[Shard], params: Mapping[int, torch.Tensor]
) -> dict[int, dict[str, torch.Tensor]]:
    """Assemble per-parameter state from the shards. Parameters that were never updated have none.

    Args:
        states: the state of the shards.
        shards: all shards, by key.
        params: the parameters, by tensor index.
    """
    found: dict[int, dict[str, torch.Tensor]] = {}
    for key, arrays in sorted(states.items()):
        for name, array in arrays.items():
            number, _, entry = name.partition("/")
            piece = shards[key].pieces[int(number)]
            param = params[piece.tensor]
            param_state = found.setdefault(piece.tensor, {})
            values = torch.from_numpy(array)
            if array.shape == () or array.size != piece.numel:  # a counter, or a factor of an unsplit matrix
                param_state[entry] = torch.maximum(values, param_state[entry]) if entry in param_state else values
                continue
            if entry not in param_state:
                like = torch.view_as_real(param) if param.is_complex() else param
                param_state[entry] = torch.zeros(like.shape, dtype=values.dtype, device="cpu")
            param_state[entry].view(-1)[piece.start : piece.stop] = values.reshape(-1)
    for tensor, param_state in found.items():
        if params[tensor].is_complex():
            found[tensor] = {w: torch.view_as_complex(v) if v.dim() else v for w, v in param_state.items()}
    return found


def split_optimizer_state(
    state: Mapping[int, Mapping[str, Any]], shards: Sequence[Shard], params: Mapping[int, torch.Tensor]
) -> dict[int, dict[str, Array]]:
    """Split per-parameter state over the shards that hold these parameters.

    Raises:
        ConfigError: a state tensor does not match its parameter's shape.
    """
    states: dict[int, dict[str, Array]] = {}
    for shard in shards:
        if shard.pieces[0].tensor not in params:
            continue
        arrays = states.setdefault(shard.key, {})
        for index, piece in enumerate(shard.pieces):
            param = params[piece.tensor]
            for entry, value in state.get(piece.tensor, {}).items():
                if value is None:
                    continue
                tensor = torch.as_tensor(value).detach()
                if tensor.shape == param.shape and (tensor.dim() or entry not in _COUNTS):
                    real = torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
                    flat = real.reshape(-1)[piece.start : piece.stop]
                    arrays[f"{index}/{entry}"] = flat.cpu().to(AS_TORCH[shard.dtype]).numpy()
                elif tensor.dim() == 0 or piece.numel == param.numel():
                    arrays[f"{index}/{entry}"] = np.array(tensor.cpu().numpy())
                else:
                    raise _shape_error(entry, tensor, param)
    return states


def check_shapes(state: Mapping[int, Mapping[str, Any]], params: Sequence[torch.Tensor]) -> None:
    """Check an elementwise optimizer's state, by parameter index. Torch would only fail in a later step.

    Raises:
        ConfigError: a state tensor does not match its parameter's shape.
    """
    for number, param_state in state.items():
        for entry, value in param_state.items():
            if isinstance(value, torch.Tensor) and value.dim() and value.shape != params[number].shape:
                raise _shape_error(entry, value, params[number])


def _shape_error(entry: str, value: torch.Tensor, param: torch.Tensor) -> ConfigError:
    return ConfigError(
        f"cannot load {entry!r} of an optimizer: its shape is {tuple(value.shape)}, need that of the parameter,"
        f" {tuple(param.shape)}; build the model and optimizer as they were when saved"
    )


_COUNTS = ("eta", "mu", "mu_product", "step")
"""State entries that are scalars, whatever the parameter's shape."""
