"""Reads what the constants of a loss term mean: a Python number, or a count of targets that may really be 0."""

from __future__ import annotations

from collections.abc import Iterator

import torch

from hpcps.engine.loss.graph import Constant, Edge, LossTerm, Node, input_edges, is_by_constant, operation

__all__ = ["is_clamped", "is_empty", "is_number"]

_MAX_NODES = 32
"""Nodes below a term within which its masks must be."""
_SELECTING = frozenset(
    """Alias Clone Expand Index IndexPut IndexSelect MaskedFill MaskedSelect Mean NllLoss NllLoss2D Permute ReshapeAlias
    Select Slice Squeeze Sum ToCopy Transpose UnsafeView Unsqueeze View Where""".split()  # noqa: SIM905
)
"""Operations whose derivative does not depend on the values that they differentiate."""
_MODEL = frozenset(("AccumulateGrad", "Addmm", "Convolution", "Embedding", "Mm"))
"""Operations that end the loss: a zero below them, such as one of dropout, is no mask of targets."""


def is_number(constant: Constant) -> bool:
    """Whether a constant was a Python number. Autograd wraps it in a tensor that takes no part in type promotion."""
    if not isinstance(constant, torch.Tensor):
        return True
    if not constant.is_cpu or constant.dtype not in (torch.float64, torch.int64):
        return False
    narrow = torch.float16 if constant.is_floating_point() else torch.int8
    return torch.result_type(constant, torch.empty((), dtype=narrow, device="cpu")) == narrow


def is_clamped(term: LossTerm, count: float) -> bool:
    """Whether the count that divides a sum is really 0, and the script has replaced it by a small number."""
    return 0 < count <= 1 and is_empty(term)


def is_empty(term: LossTerm) -> bool:
    """Whether a product, ``where``, ``masked_fill``, indexing or ``ignore_index`` removes all elements of a term.

    Call it before backward. It waits for the term's device. A mask inside a checkpoint, a compiled graph or a custom
    function is not seen, and the result is then False. The walk follows *which* elements get a gradient, so a target
    whose gradient is zero still counts. It bypasses the autograd engine, so no hook runs and no saved value is freed.
    """
    root = (term.node, term.output)
    stack = [(root, _everywhere(root))]
    with torch.no_grad():
        for _ in range(_MAX_NODES):
            (node, _output), support = stack.pop()
            if support.any():
                if operation(node) in _MODEL or hasattr(node, "_forward_cls"):
                    return False
                stack += _input_supports(node, support)
            if not stack:
                return True
    return False


def _input_supports(node: Node, support: torch.Tensor) -> Iterator[tuple[Edge, torch.Tensor]]:
    """Yield each input that needs a gradient, with 1 where it may affect the nonzero elements of ``support``."""
    edges = dict(input_edges(node))
    if not (is_by_constant(node) or operation(node) in _SELECTING) or _has_unpack_hook(node):
        yield from ((edge, _everywhere(edge)) for edge in edges.values())
        return
    gradients = node(support)
    for index, edge in edges.items():
        gradient = gradients if torch.is_tensor(gradients) else gradients[index]
        like = _everywhere(edge)
        yield edge, ((gradient != 0).sum_to_size(like.shape) != 0).to(like)  # the engine would undo the broadcast


def _everywhere(edge: Edge) -> torch.Tensor:
    """Return ones like the tensor of an edge, without allocating them."""
    metadata = edge[0]._input_metadata[edge[1]]
    return torch.ones((), dtype=metadata.dtype, device=metadata.device).expand(tuple(metadata.shape))


def _has_unpack_hook(node: Node) -> bool:
    """Whether reading what a node has saved runs other code, such as the forward pass of a checkpoint."""
    for name in dir(node):
        if name.startswith("_raw_saved_"):
            saved = getattr(node, name)
            if any(getattr(each, "unpack_hook", None) for each in (saved if isinstance(saved, tuple) else [saved])):
                return True
    return False
