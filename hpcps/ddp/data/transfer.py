"""Sends packed batches between workers, in one all-to-all of the script's process group."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from hpcps.ddp.data.packing import Packed

__all__ = ["transfer"]


def transfer(
    outgoing: Sequence[Sequence[Packed]], in_bytes: Sequence[int] | None, *, group: Any, device: torch.device
) -> list[torch.Tensor]:
    """Return the bytes from each worker that sends any to this one, on the host. Collective.

    Args:
        outgoing: the batches for each worker.
        in_bytes: what each worker sends to this one; None if the workers must first tell each other.
        group: the process group of all workers.
        device: holds the buffers if the group cannot send host memory.
    """
    if torch.device("cpu") in group._device_types:
        device = torch.device("cpu")
    out_bytes = [sum(each.num_bytes for each in batches) for batches in outgoing]
    if in_bytes is None:
        told = torch.empty(len(outgoing), dtype=torch.int64, device=device)
        group.alltoall_base(told, torch.tensor(out_bytes, device=device), [], []).wait()
        in_bytes = told.tolist()
    sent = torch.zeros(sum(out_bytes), dtype=torch.uint8, device=device)
    start = 0
    for packed in (each for batches in outgoing for each in batches):
        packed.write(sent[start : start + packed.num_bytes])
        start += packed.num_bytes
    received = torch.empty(sum(in_bytes), dtype=torch.uint8, device=device)
    group.alltoall_base(received, sent, list(in_bytes), out_bytes).wait()
    return [part for part in torch.split(received.cpu(), list(in_bytes)) if len(part)]
