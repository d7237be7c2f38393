"""Concatenates the workers' tensors, whose lengths may differ. They travel as bytes, so every dtype is exact."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from hpcps.errors import DataError
from hpcps.torch.state.serialization import pack_tree, unpack_tree
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["concatenate", "gather_tensors"]


def gather_tensors(loop: TrainingLoop, values: object, *, device: str) -> torch.Tensor:
    """Implement ``Job.gather``; ``device`` is the worker's own. Collective over the workers."""
    own = concatenate(values)
    received = [unpack_tree(each) for each in loop.gather_bytes(pack_tree([own, own.is_cpu]), "gathers tensors")]
    whole = _join([tensor for tensor, _ in received], "worker")
    # A worker without values cannot tell from its empty list where the script keeps them.
    follows_others = not len(own) and own.is_cpu and not all(is_cpu for _, is_cpu in received)
    return whole.to(device if follows_others else own.device)


def concatenate(values: object) -> torch.Tensor:
    """Return a tensor, an array, a number, or a list of those as one detached tensor of at least one dimension.

    Raises:
        DataError: the values are something else, or their shapes differ after the first dimension.
    """
    if not isinstance(values, list):
        return _as_tensor(values)
    if not values:
        return torch.empty(0, device="cpu")
    if any(isinstance(each, torch.Tensor | np.ndarray | tuple) for each in values):
        return _join([_as_tensor(each) for each in values], "item")
    return _as_tensor(values)


def _as_tensor(value: object) -> torch.Tensor:
    remedy = "need a dense tensor, an array, a number, or a list of those; pass each quantity by itself"
    if isinstance(value, tuple):  # most likely scores and labels, which must not be joined
        raise DataError(f"cannot concatenate a tuple: {remedy}")
    try:
        tensor = value.detach() if isinstance(value, torch.Tensor) else torch.from_numpy(np.array(value))
    except (TypeError, ValueError) as error:
        raise DataError(f"cannot concatenate this {type(value).__name__}: {remedy}") from error
    if tensor.layout != torch.strided or tensor.is_nested or tensor.is_quantized:
        raise DataError(f"cannot concatenate a sparse, nested or quantized tensor: {remedy}")
    return tensor if tensor.dim() else tensor.reshape(1)


def _join(parts: Sequence[torch.Tensor], noun: str) -> torch.Tensor:
    """Concatenate the parts that have rows: the float32 of an empty one would round integers."""
    filled = {index: part for index, part in enumerate(parts) if len(part)}
    if not filled:
        return max(parts, key=torch.Tensor.dim)
    first = min(filled)
    for index, part in filled.items():
        if part.shape[1:] != parts[first].shape[1:]:
            raise DataError(
                f"cannot concatenate tensors: {noun} {index} has shape {tuple(part.shape)} and {noun} {first} has"
                f" {tuple(parts[first].shape)}; only the first dimension may differ, so pad or flatten them"
            )
    return torch.cat(list(filled.values()))
