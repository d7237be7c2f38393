"""Expands and pools the deduplicated rows of a batch on the CPU with the native kernels."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import torch

from hpcps import kernels
from hpcps.embedding.banks import NO_IDS
from hpcps.embedding.client import Ids
from hpcps.torch.intercept.autograd import uncompiled
from hpcps.worker.client import Array

__all__ = ["Bags", "GradientSink", "bag_offsets", "pool"]

GradientSink: TypeAlias = Callable[[Callable[[], Array]], None]
"""Takes the gradient of some rows during backward, as a function that returns it once it has reached the host."""

with torch.inference_mode(False):
    _LEAF = torch.empty(0, device="cpu", requires_grad=True)


class Bags(NamedTuple):
    """Which rows make each vector of a result; `hpcps.kernels.reference.lookups.pool_rows` describes the fields.

    ``shape`` is that of the result without its last dimension. The row ``frozen`` is returned but gets no gradient.
    """

    shape: tuple[int, ...]
    places: Ids
    offsets: Ids = NO_IDS
    mean: bool = False
    padding: int = -1
    frozen: int = -1


class _Pool(torch.autograd.Function):
    """Its only tensor input is empty, and makes autograd call it in a backward pass that reaches all parameters."""

    @staticmethod
    def forward(ctx: Any, _: torch.Tensor, call: tuple[Array, Bags, GradientSink]) -> torch.Tensor:
        rows, ctx.bags, ctx.on_gradient = call
        ctx.shape = rows.shape
        return pool(rows, ctx.bags, None)

    @staticmethod
    @uncompiled
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[None, None]:
        bags: Bags = ctx.bags
        given = gradient.numpy(force=True).reshape(-1, ctx.shape[1])
        if given.strides[1] != given.itemsize:
            given = np.ascontiguousarray(given)
        sums = np.empty(ctx.shape, np.float32)
        skipped = max(bags.padding, bags.frozen)
        kernels.unpool_rows(given, bags.places, bags.offsets, sums, mean=bags.mean, padding=skipped)
        ctx.on_gradient(lambda: sums)
        return None, None


def pool(rows: Array, bags: Bags, on_gradient: GradientSink | None) -> torch.Tensor:
    """Sum or average the rows of each bag. Backward passes give the rows' gradient to ``on_gradient``."""
    if on_gradient is not None:
        pooled: torch.Tensor = _Pool.apply(_LEAF, (rows, bags, on_gradient))  # type: ignore[no-untyped-call]
        return pooled
    # Not from_numpy, whose result the check of the loss in the first steps would read as a literal, value by value.
    out = torch.empty(*bags.shape, rows.shape[1], dtype=torch.float32, device="cpu")
    matrix = out.numpy().reshape(-1, rows.shape[1])
    kernels.pool_rows(rows, bags.places, bags.offsets, matrix, mean=bags.mean, padding=bags.padding)
    return out


def bag_offsets(ids: torch.Tensor, offsets: torch.Tensor | None, *, has_last: bool) -> Ids | None:
    """Convert the offsets of ``torch.nn.EmbeddingBag`` for `Bags`; None for unusual ones, which torch must judge."""
    if offsets is None:
        return NO_IDS if ids.dim() == 2 else None
    if ids.dim() != 1 or offsets.dim() != 1 or not offsets.is_cpu or offsets.is_floating_point():
        return None
    found = np.concatenate([offsets.numpy(), NO_IDS if has_last else [len(ids)]], dtype=np.int64)
    return found if found.size > 1 and found[0] == 0 and found[-1] == len(ids) else None
