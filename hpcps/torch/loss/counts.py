"""Tells a count of 1 from a count of 0 that the script has clamped, by whether any element contributes to a term.

The walk follows *which* elements get a gradient, not its values: a target whose gradient is zero still counts. It calls
the masking nodes directly and not through the autograd engine, so no hook runs and no saved value is freed.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, TypeAlias

import torch

from hpcps.torch.loss.graph import LossTerm

__all__ = ["is_empty"]

_Node: TypeAlias = Any
_Edge: TypeAlias = tuple[_Node, int]

_MAX_NODES = 32
"""Nodes below a term within which its masks must be."""
_SELECTING = frozenset(
    """Alias Clone Expand Index IndexPut IndexSelect MaskedFill MaskedSelect Mean NllLoss NllLoss2D Permute ReshapeAlias
    Select Slice Squeeze Sum ToCopy Transpose UnsafeView Unsqueeze View Where""".split()  # noqa: SIM905
)
"""Operations whose derivative does not depend on the values that they differentiate."""
_MODEL = frozenset(("AccumulateGrad", "Addmm", "Convolution", "Embedding", "Mm"))
"""Operations that end the loss: a zero below them, such as one of dropout, is no mask of targets."""


def is_empty(term: LossTerm) -> bool:
    """Whether a product, ``where``, ``masked_fill``, indexing or ``ignore_index`` removes all elements of a term.

    Call it before backward. It waits for the term's device. A mask inside a checkpoint, a compiled graph or a custom
    function is not seen, and the result is then False.
    """
    root = (term.node, term.output)
    stack = [(root, _everywhere(root))]
    with torch.no_grad():
        for _ in range(_MAX_NODES):
            (node, _output), support = stack.pop()
            if support.any():
                if _operation(node) in _MODEL or hasattr(node, "_forward_cls"):
                    return False
                stack += _input_supports(node, support)
            if not stack:
                return True
    return False


def _input_supports(node: _Node, support: torch.Tensor) -> Iterator[tuple[_Edge, torch.Tensor]]:
    """Yield each input that needs a gradient, with 1 where it may affect the nonzero elements of ``support``."""
    edges = {index: edge for index, edge in enumerate(node.next_functions) if edge[0] is not None}
    name = _operation(node)
    is_by_constant = (name, list(edges)) in (("Mul", [0]), ("Mul", [1]), ("Div", [0]))
    if not (is_by_constant or name in _SELECTING) or _has_unpack_hook(node):
        yield from ((edge, _everywhere(edge)) for edge in edges.values())
        return
    gradients = node(support)
    for index, edge in edges.items():
        gradient = gradients if torch.is_tensor(gradients) else gradients[index]
        like = _everywhere(edge)
        yield edge, ((gradient != 0).sum_to_size(like.shape) != 0).to(like)  # the engine would undo the broadcast


def _everywhere(edge: _Edge) -> torch.Tensor:
    """Return ones like the tensor of an edge, without allocating them."""
    metadata = edge[0]._input_metadata[edge[1]]
    return torch.ones((), dtype=metadata.dtype, device=metadata.device).expand(tuple(metadata.shape))


def _has_unpack_hook(node: _Node) -> bool:
    """Whether reading what a node has saved runs other code, such as the forward pass of a checkpoint."""
    for name in dir(node):
        if name.startswith("_raw_saved_"):
            saved = getattr(node, name)
            if any(getattr(each, "unpack_hook", None) for each in (saved if isinstance(saved, tuple) else [saved])):
                return True
    return False


def _operation(node: _Node) -> str:
    return type(node).__name__.rstrip("0123456789").removesuffix("Backward")
