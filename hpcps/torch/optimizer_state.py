"""What optimizers on servers remember, in the form of torch's ``state_dict``, and back.

Servers remember by piece of a shard (``"<piece>/exp_avg"``), torch by parameter, in its shape.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

import numpy as np
import torch

from hpcps.core.plan import Shard
from hpcps.errors import ConfigError
from hpcps.worker.client import Array

__all__ = ["OptimizerStates", "check_shapes", "join_optimizer_state", "split_optimizer_state"]

OptimizerStates: TypeAlias = Mapping[int, Mapping[str, Array]]
"""By key of a shard, and name."""


def join_optimizer_state(
    memories: OptimizerStates, shards: Sequence[Shard], params: Mapping[int, torch.Tensor]
) -> dict[int, dict[str, torch.Tensor]]:
    """What an optimizer remembers of each parameter; none of one that it has not moved yet.

    Args:
        memories: of the shards.
        shards: by key.
        params: by number of the tensor.
    """
    found: dict[int, dict[str, torch.Tensor]] = {}
    for key, arrays in sorted(memories.items()):
        for name, array in arrays.items():
            number, _, word = name.partition("/")
            piece = shards[key].pieces[int(number)]
            param = params[piece.tensor]
            kept = found.setdefault(piece.tensor, {})
            values = torch.from_numpy(array)
            if array.shape == () or array.size != piece.numel:  # a count, or a row of a whole tensor's matrix
                kept[word] = torch.maximum(values, kept[word]) if word in kept else values
                continue
            if word not in kept:
                like = torch.view_as_real(param) if param.is_complex() else param
                kept[word] = torch.zeros(like.shape, dtype=values.dtype, device="cpu")
            kept[word].view(-1)[piece.start : piece.stop] = values.reshape(-1)
    for tensor, kept in found.items():
        if params[tensor].is_complex():
            found[tensor] = {w: torch.view_as_complex(v) if v.dim() else v for w, v in kept.items()}
    return found


def split_optimizer_state(
    state: Mapping[int, Mapping[str, Any]], shards: Sequence[Shard], params: Mapping[int, torch.Tensor]
) -> dict[int, dict[str, Array]]:
    """The reverse, for every shard that holds one of the parameters.

    Raises:
        ConfigError: something does not fit its parameter.
    """
    memories: dict[int, dict[str, Array]] = {}
    for shard in shards:
        if shard.pieces[0].tensor not in params:
            continue
        arrays = memories.setdefault(shard.key, {})
        for index, piece in enumerate(shard.pieces):
            param = params[piece.tensor]
            for word, value in state.get(piece.tensor, {}).items():
                if value is None:
                    continue
                tensor = torch.as_tensor(value).detach().cpu()
                if tensor.shape == param.shape and (tensor.dim() or word not in _COUNTS):
                    real = torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
                    flat = real.reshape(-1)[piece.start : piece.stop]
                    arrays[f"{index}/{word}"] = flat.to(_WIRE[shard.dtype]).numpy()
                elif tensor.dim() == 0 or piece.numel == param.numel():
                    arrays[f"{index}/{word}"] = np.array(tensor.numpy())
                else:
                    raise _misfit(word, tensor, param)
    return memories


def check_shapes(state: Mapping[int, Mapping[str, Any]], params: Sequence[torch.Tensor]) -> None:
    """Check the state of an elementwise optimizer, by number of the parameter; torch would fail in a later step.

    Raises:
        ConfigError: something does not fit its parameter.
    """
    for number, kept in state.items():
        for word, value in kept.items():
            if isinstance(value, torch.Tensor) and value.dim() and value.shape != params[number].shape:
                raise _misfit(word, value, params[number])


def _misfit(word: str, value: torch.Tensor, param: torch.Tensor) -> ConfigError:
    return ConfigError(
        f"cannot load {word!r} of an optimizer: its shape is {tuple(value.shape)}, need that of the parameter,"
        f" {tuple(param.shape)}; make model and optimizer as when it was saved"
    )


_COUNTS = ("eta", "mu", "mu_product", "step")
"""One number for a parameter, whatever its shape."""
_WIRE = {"float32": torch.float32, "float64": torch.float64}
