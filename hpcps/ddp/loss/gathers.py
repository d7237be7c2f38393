"""``all_gather`` of tensors whose first dimension is a local batch size, which differs between workers.

torch needs equal sizes, so the workers exchange their lengths, gather padded tensors and remove the padding.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence

import numpy as np
import torch
from torch.distributed import distributed_c10d

from hpcps.errors import DataError
from hpcps.worker.context import WorkerContext

__all__ = ["equal_parts", "fill_output", "gather_parts", "refusal", "uneven_lengths"]


def refusal(name: str, reason: str) -> DataError:
    """Return the error for a collective that cannot work with uneven batches."""
    return DataError(
        f"cannot run {name}: the workers' tensors differ in size because their batch sizes differ, and {reason};"
        " reduce the tensor with all_reduce instead, or keep equal batch sizes with --heterogeneous off"
    )


def uneven_lengths(worker: WorkerContext, tensor: torch.Tensor, *, name: str) -> list[int] | None:
    """Return every worker's ``len(tensor)``, or None if all have the same shape. Collective over the workers.

    Raises:
        DataError: the tensors differ in another dimension.
    """
    row = [len(tensor), zlib.crc32(repr(tuple(tensor.shape[1:])).encode())]
    with worker.metrics.waiting():
        lengths, others = worker.client.gather(row, f"the other workers to call {name}").T
    if np.ptp(others):
        raise refusal(name, "only the first dimension may differ")
    return [int(each) for each in lengths] if np.ptp(lengths) else None


def gather_parts(tensor: torch.Tensor, lengths: Sequence[int]) -> list[torch.Tensor]:
    """Return every worker's tensor, without a gradient. Collective over the default process group."""
    padded = tensor.detach().new_zeros((max(lengths), *tensor.shape[1:]))
    padded[: len(tensor)] = tensor.detach()
    parts = [torch.empty_like(padded) for _ in lengths]
    distributed_c10d.all_gather(parts, padded)
    return [part[:length] for part, length in zip(parts, lengths, strict=True)]


def equal_parts(parts: Sequence[torch.Tensor], *, name: str) -> list[torch.Tensor]:
    """Split the gathered rows equally, for a caller that stacks the parts: they then have torchrun's shape.

    Raises:
        DataError: their number does not allow that.
    """
    whole = torch.cat(list(parts))
    if len(whole) % len(parts):
        raise refusal(name, f"its result stacks them, but {len(whole)} rows cannot be split among {len(parts)} ranks")
    return list(whole.chunk(len(parts)))


def fill_output(output: torch.Tensor | list[torch.Tensor], parts: Sequence[torch.Tensor], *, name: str) -> None:
    """Resize the output of an ``all_gather`` to the gathered parts, and copy them into it.

    Raises:
        DataError: it cannot be resized.
    """
    if torch.is_tensor(output):
        is_stacked = output.dim() not in (1, parts[0].dim())
        whole = torch.stack(equal_parts(parts, name=name)) if is_stacked else torch.cat(list(parts))
        parts = [whole.flatten() if output.dim() == 1 else whole]
        output = [output]
    with torch.no_grad():
        for target, part in zip(output, parts, strict=True):
            if target.shape != part.shape and (target._base is not None or target.requires_grad):
                raise refusal(name, "its output is a view, which cannot be resized")
            (target if target.shape == part.shape else target.resize_(part.shape)).copy_(part)
