"""Gives all workers the first worker's tensors, wherever they are stored."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
import torch

from hpcps.core.units import MiB
from hpcps.worker.client import WorkerClient

__all__ = ["broadcast_tensors"]

_STAGED_BYTES = 16 * MiB


def broadcast_tensors(client: WorkerClient, tensors: Sequence[torch.Tensor], *, everyone: bool = True) -> None:
    """Broadcast the first worker's tensors in place to all workers or to its group, in small parts. Collective."""
    ranks = client.roles.workers if everyone else client.group.workers
    if len(ranks) == 1:
        return
    is_source = client.rank == ranks[0]
    for some in _batches([tensor.data for tensor in tensors if tensor.numel()]):
        ends = np.cumsum([-(-tensor.nbytes // 16) * 16 for tensor in some]).tolist()
        staged = torch.empty(ends[-1], dtype=torch.uint8, device="cpu")
        views = [
            staged[begin : begin + tensor.nbytes].view(tensor.dtype).view(tensor.shape)
            for begin, tensor in zip([0, *ends], some, strict=False)
        ]
        if is_source:
            for view, tensor in zip(views, some, strict=True):
                view.copy_(tensor)
        client.broadcast(staged.numpy(), everyone=everyone)
        if not is_source:
            for view, tensor in zip(views, some, strict=True):
                tensor.copy_(view)


def _batches(tensors: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Batch small tensors together, and split large ones by rows."""
    batch: list[torch.Tensor] = []
    num_bytes = 0
    for tensor in tensors:
        is_large = tensor.nbytes > _STAGED_BYTES
        for part in (
            torch.split(tensor, max(1, len(tensor) * _STAGED_BYTES // tensor.nbytes)) if is_large else (tensor,)
        ):
            if batch and num_bytes + part.nbytes > _STAGED_BYTES:
                yield batch
                batch = []
                num_bytes = 0
            batch.append(part)
            num_bytes += part.nbytes
    if batch:
        yield batch
