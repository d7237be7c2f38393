"""Reads facts about a DDP script from its inputs, losses and layers."""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence

import torch

from hpcps.torch.device.rng import read_random
from hpcps.torch.trace.nested import tensors_in
from hpcps.torch.trace.op_trace import untraced

__all__ = [
    "BatchNorm",
    "first_tensor",
    "is_scaled",
    "leading_length",
    "node_counts",
    "random_digest",
    "size_dependent_layers",
]

BatchNorm = torch.nn.modules.batchnorm._BatchNorm
_MIN_LOSS_SCALE = 128.0


def first_tensor(inputs: object) -> torch.Tensor | None:
    """Return the first tensor among a model's inputs that has a length."""
    return next((tensor for tensor in tensors_in(inputs) if tensor.dim()), None)


def leading_length(inputs: object) -> int | None:
    """Return the length of the first tensor among a model's inputs."""
    first = first_tensor(inputs)
    return None if first is None else first.size(0)


def node_counts(batch: object) -> list[int]:
    """Return the nodes of each type in PyTorch Geometric's batches of graphs, also in a tuple or a mapping."""
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    members = batch if isinstance(batch, list | tuple) else [batch]
    graphs = [each for each in members if hasattr(type(each), "num_graphs")]
    return [len(store["batch"]) for each in graphs for store in getattr(each, "node_stores", ()) if "batch" in store]


def is_scaled(losses: Sequence[torch.Tensor]) -> bool:
    """Whether a loss ends with a product by a large number, as after ``GradScaler.scale``."""
    scales = [getattr(loss.grad_fn, "_saved_other", None) for loss in losses if "Mul" in type(loss.grad_fn).__name__]
    return any(torch.is_tensor(each) and each.numel() == 1 and float(each) >= _MIN_LOSS_SCALE for each in scales)


def random_digest() -> int:
    """Return a digest of the states of torch's generators."""
    with untraced():
        on_host, _, _, on_device = read_random()
        return zlib.crc32(b"".join(each.numpy().tobytes() for each in (on_host, on_device) if each is not None))


def size_dependent_layers(model: torch.nn.Module) -> str:
    """Name the layers whose output for a sample depends on the batch that it is in."""
    found = {
        "BatchNorm" if isinstance(layer, BatchNorm) else "dropout"
        for layer in model.modules()
        if (isinstance(layer, BatchNorm) and not isinstance(layer, torch.nn.SyncBatchNorm))
        or (isinstance(layer, torch.nn.modules.dropout._DropoutNd) and layer.p > 0)
    }
    return " and ".join(sorted(found))
