"""Tells a count of 1 from a count of 0 that the script has clamped, which the graph does not show."""

from __future__ import annotations

from typing import Any

import torch
from torch.autograd.graph import GradientEdge

from hpcps.torch.loss_graph import LossTerm

__all__ = ["is_empty"]

_MASKING = ("Mul", "Div", "Where", "MaskedFill", "MaskedSelect", "Index", "NllLoss", "Sum", "View", "ToCopy")
"""Operations that scripts put between the loss of each element and its masked sum."""
_MAX_NODES = 8


def is_empty(term: LossTerm) -> bool:
    """Return whether a mask removes every element of a term. Call it before backward; it waits for the device.

    The term is differentiated down to the other side of its masks. A gradient of zero there means that nothing counts.
    """
    edge: Any = term.node, term.output
    for _ in range(_MAX_NODES):
        inputs = [each for each in edge[0].next_functions if each[0] is not None]
        if len(inputs) != 1 or not type(edge[0]).__name__.startswith(_MASKING) or _is_checkpointed(edge[0]):
            break
        edge = inputs[0]
    if edge[0] is term.node:
        return False
    output: Any = term.node._input_metadata[term.output]
    start = torch.ones(tuple(output.shape), dtype=output.dtype)  # autograd moves a scalar to the device
    (gradient,) = torch.autograd.grad(
        [GradientEdge(term.node, term.output)], [GradientEdge(*edge)], [start], retain_graph=True, allow_unused=True
    )
    return gradient is None or not bool(gradient.any())


def _is_checkpointed(node: Any) -> bool:
    saved = [getattr(node, name) for name in dir(node) if name.startswith("_raw_saved_")]
    return any(getattr(each, "unpack_hook", None) is not None for each in saved)
