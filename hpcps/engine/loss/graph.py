"""Reads from a loss's autograd graph how it was reduced over the batch. It decides no weight.

A loss is a linear combination of *terms*. The walk passes through additions and through products with constants, and
stops at the first other node of each path. It must run before backward, which frees the saved values.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, TypeAlias

import torch
from torch.utils.hooks import RemovableHandle

from hpcps.engine.intercept.autograd import graph_nodes, operation

__all__ = [
    "Constant",
    "Edge",
    "LossTerm",
    "Node",
    "TermKind",
    "activation_shapes",
    "input_edges",
    "is_by_constant",
    "operation",
    "reaches",
    "read_terms",
]

Constant: TypeAlias = torch.Tensor | float
"""A number in the graph. A tensor may be on a device, and reading it then waits for that device."""
Node: TypeAlias = Any
Edge: TypeAlias = tuple[Node, int]

_MEAN = 1
"""``_saved_reduction`` of a loss function with ``reduction="mean"``."""
_LINEAR = frozenset(
    "Add Alias Clone Expand NanToNum Neg Rsub Squeeze Sub ToCopy Unsqueeze View".split()  # noqa: SIM905
)
_VIEWS = _LINEAR | {"T", "Transpose", "Permute"}
_BY_ROW = frozenset(("NllLoss", "NllLoss2D", "MultiMarginLoss", "MultilabelMarginLoss"))
"""Loss functions that yield one value per row of class scores."""
_ARRANGING = _VIEWS - {"Expand"} | frozenset(
    "Bmm Cat Diag Diagonal LinalgVectorNorm Max Mean Mm Norm ReshapeAlias Select Slice Stack Sum UnsafeView".split()  # noqa: SIM905
)
"""Operations that may change the shape of parameters, and have no other tensors as arguments."""
_ELEMENTWISE = frozenset(
    """Abs Add Clamp Div Exp Log Log1P LogSoftmax MseLoss Mul Pow Relu Rsub Sigmoid SmoothL1Loss Softmax Softplus Sqrt
    Sub Tanh""".split()  # noqa: SIM905
)
"""Operations whose constants, such as a mask or the values that a penalty pulls toward, have the parameters' shape."""


class TermKind(enum.Enum):
    """What produced a term."""

    LOSS = enum.auto()
    """One of torch's loss functions, whose input is known to be the batch."""
    REDUCTION = enum.auto()
    """``mean`` or ``sum`` of a tensor, which may or may not have a batch dimension."""
    PARAMETERS = enum.auto()
    """A function of parameters alone, such as an L2 penalty."""
    UNKNOWN = enum.auto()
    """Anything else: a compiled graph, a custom function, or a nonlinear function of reduced values."""


class LossTerm(NamedTuple):
    """One term: ``reduced value * product(multipliers) / product(divisors)``.

    Args:
        kind: what produced it.
        node: its autograd node.
        output: which output of that node it is.
        consumer: the node that takes it and the index of that input; None if it is the whole loss.
        shape: the shape of the tensor that was reduced.
        is_mean: the reduction is a mean and not a sum.
        num_elems: values that the mean is over, including ignored ones; 1 for a sum.
        total_weight: for a mean cross entropy or NLL loss, the class weights of its targets that are not ignored.
        is_selected: the mean is over the values that a mask has selected.
        num_averaged: the scalars, it among them, that the script has stacked and averaged; else 0.
        multipliers: constants between the term and the loss.
        divisors: likewise.
    """

    kind: TermKind
    node: Node
    output: int = 0
    consumer: Edge | None = None
    shape: tuple[int, ...] = ()
    is_mean: bool = False
    num_elems: int = 1
    total_weight: torch.Tensor | None = None
    is_selected: bool = False
    num_averaged: int = 0
    multipliers: tuple[Constant, ...] = ()
    divisors: tuple[Constant, ...] = ()

    @property
    def name(self) -> str:
        """The name of its operation, such as ``NllLoss``."""
        return operation(self.node)

    def scale_gradient(self, factor: float) -> RemovableHandle:
        """Multiply the gradient of this term, but not its value. A factor of 0 also clears NaN and inf."""

        def scale(gradients: Sequence[torch.Tensor | None], *_: object) -> tuple[torch.Tensor | None, ...]:
            scaled = list(gradients)
            for at, each in enumerate(gradients):
                if each is not None and (self.consumer is None or at == self.consumer[1]):
                    scaled[at] = each * factor if factor else torch.zeros_like(each)
            return tuple(scaled)

        handle: RemovableHandle = (
            self.node.register_prehook(scale) if self.consumer is None else self.consumer[0].register_hook(scale)
        )
        return handle


def read_terms(loss: torch.Tensor, gradient: torch.Tensor | None = None) -> list[LossTerm]:
    """Return the terms of a loss, in an order that depends only on how the script combined them.

    A scalar ``gradient``, the argument of ``backward``, multiplies every term.
    """
    if loss.grad_fn is None:
        return []
    root = LossTerm(kind=TermKind.UNKNOWN, node=loss.grad_fn, output=loss.output_nr)
    if loss.numel() != 1:
        return [root]
    if gradient is not None:
        root = root._replace(multipliers=(gradient,))
    terms, junctions = _walk(root, stops=set())
    # One hook cannot weight two paths, so a value that the loss uses twice becomes a term of each path.
    return _walk(root, stops=junctions)[0] if junctions else terms


def reaches(terms: Sequence[LossTerm], params: Sequence[torch.Tensor]) -> bool:
    """Return whether the gradient of some terms may reach one of these parameters."""
    wanted = set(map(id, params))
    nodes = graph_nodes(term.node for term in terms)
    # A custom function may hide its parameters, as reentrant checkpointing does.
    return any(hasattr(node, "_forward_cls") or id(getattr(node, "variable", None)) in wanted for node in nodes)


def activation_shapes(losses: Sequence[torch.Tensor]) -> list[tuple[int, ...]]:
    """Return the shapes in the losses' graph, in forward order, without scalars and casts or views of parameters."""
    nodes = sorted(graph_nodes(each.grad_fn for each in losses if each.grad_fn), key=lambda node: node._sequence_nr())
    of_parameters = {node for node in nodes if isinstance(getattr(node, "variable", None), torch.nn.Parameter)}
    shapes = []
    for node in nodes:
        if len(node.next_functions) == 1 and node.next_functions[0][0] in of_parameters and operation(node) in _VIEWS:
            of_parameters.add(node)
        elif node not in of_parameters:
            shapes += [tuple(each.shape) for each in node._input_metadata if not each.is_nested_tensor and each.shape]
    return shapes


def _walk(root: LossTerm, *, stops: set[Edge]) -> tuple[list[LossTerm], set[Edge]]:
    """Return the terms below a root, and the linear values that several paths reach."""
    terms: list[LossTerm] = []
    seen: set[Edge] = set()
    junctions: set[Edge] = set()
    stack = [root]
    while stack:
        path = stack.pop()
        edge = path.node, path.output
        if _is_recomputed(path.node) or edge in stops:
            terms.append(path)
        elif (inputs := _linear_inputs(path)) is None:
            terms.append(_read_reduction(path))
        elif edge in seen:
            junctions.add(edge)
        else:
            seen.add(edge)
            stack += reversed(inputs)
    return terms, junctions


def _linear_inputs(path: LossTerm) -> list[LossTerm] | None:
    """Extend a path to each input of its node, or return None unless the node is linear in scalar inputs."""
    node = path.node
    name = path.name
    edges = list(input_edges(path.node))
    if name in ("Mean", "Sum"):
        if (shape := _shape(edges[0][1])) and not _is_stack(edges[0][1]):
            return None
        if shape and name == "Mean":
            path = path._replace(num_averaged=shape[0])
    elif not (all(math.prod(_shape(edge)) == 1 for _, edge in edges) or _is_stack((node, path.output))):
        return None
    elif name in ("Mul", "Div"):
        if (constant := _constant_of(node)) is None:
            return None
        if torch.is_tensor(constant) and constant.numel() > 1:  # the weights of stacked tasks
            constant = constant.abs().min()
        path = _with_constant(path, node, constant)
    elif name not in _LINEAR and name != "Stack":
        return None
    return [path._replace(node=edge[0], output=edge[1], consumer=(node, index)) for index, edge in edges]


def _is_stack(edge: Edge) -> bool:
    """Whether a tensor is a stack of scalars, at most multiplied by constants."""
    while operation(edge[0]) == "Mul" and is_by_constant(edge[0]):
        edge = next(input_edges(edge[0]))[1]
    return operation(edge[0]) == "Stack" and len(_shape(edge)) == 1


def _holds_terms(root: Edge) -> bool:
    """Whether a tensor is computed from stacked scalars, or has a scalar added to it: those need their own weights."""
    stack = [(root, True)]
    seen = set()
    while stack:
        edge, is_added = stack.pop()
        if _is_stack(edge) or (is_added and not _shape(edge) and not _is_of_parameters(edge[0])):
            return True
        if (name := operation(edge[0])) in ("Add", "Sub", "Neg", "Mul", "Div") and edge not in seen:
            seen.add(edge)
            is_linear = name not in ("Mul", "Div") or is_by_constant(edge[0])
            stack += [(each, is_added and is_linear) for _, each in input_edges(edge[0])]
    return False


def _read_reduction(path: LossTerm) -> LossTerm:
    node = path.node
    name = path.name
    if _is_of_parameters(node):
        return path._replace(kind=TermKind.PARAMETERS)
    if hasattr(node, "_saved_reduction"):
        edge = next(input_edges(node))[1]
        shape = _shape(edge)
        is_mean = node._saved_reduction == _MEAN
        num_classes = shape[min(1, len(shape) - 1)] if name in _BY_ROW else 1
        return path._replace(
            kind=TermKind.LOSS,
            shape=shape,
            is_mean=is_mean,
            num_elems=math.prod(shape) // max(1, num_classes) if is_mean else 1,
            total_weight=getattr(node, "_saved_total_weight", None) if is_mean else None,
            is_selected=is_mean and name not in _BY_ROW and _is_selected(edge),
        )
    if name not in ("Mean", "Sum"):
        return path
    # In x.mean(0).sum() the inner reduction is the one over the batch.
    num_elems = 1
    num_outputs = 1
    is_mean = False
    while True:
        edge = next(input_edges(node))[1]
        shape = _shape(edge)
        if operation(node) == "Mean":
            num_elems = num_elems * math.prod(shape) // max(1, num_outputs)
            is_mean = True
        node = edge[0]
        num_outputs = math.prod(shape)
        if operation(node) not in ("Mean", "Sum") or 0 not in (getattr(node, "_saved_dim", None) or ()):
            break
    if _holds_terms(edge):
        return path
    path = path._replace(kind=TermKind.REDUCTION, shape=shape, is_mean=is_mean, num_elems=num_elems)
    if is_mean and _is_selected(edge):
        path = path._replace(is_selected=True)
    while (constant := _constant_of(node)) is not None:  # (x / n).sum() is x.sum() / n
        if torch.is_tensor(constant) and constant.dim():
            break
        path = _with_constant(path, node, constant)
        node = next(input_edges(node))[1][0]
    return path


def _constant_of(node: Node) -> Constant | None:
    """Return the constant by which a node multiplies or divides; None for any other node."""
    if not is_by_constant(node) or _is_recomputed(node):
        return None
    constant = node._saved_self if node.next_functions[0][0] is None else node._saved_other
    return constant if torch.is_tensor(constant) else float(constant)


def _with_constant(path: LossTerm, node: Node, constant: Constant) -> LossTerm:
    if operation(node) == "Mul":
        return path._replace(multipliers=(*path.multipliers, constant))
    return path._replace(divisors=(*path.divisors, constant))


def _is_selected(edge: Edge) -> bool:
    """Whether a tensor is ``x[mask]``, or is computed from that row by row."""
    rows = _shape(edge)[:1]
    while (name := operation(edge[0])) in _ELEMENTWISE or name in ("Mean", "Sum", "Neg", "ToCopy", "Squeeze"):
        edge = next(input_edges(edge[0]))[1]
        if _shape(edge)[:1] != rows:
            return False
    if name != "Index" or any(each.unpack_hook for each in edge[0]._raw_saved_indices):
        return name == "MaskedSelect"
    return getattr(edge[0]._saved_indices[0], "dtype", None) is torch.bool


def _is_of_parameters(root: Node) -> bool:
    """Whether known operations compute a value from parameters, and no constant adds a dimension, as a batch would."""
    for node in graph_nodes([root]):
        name = operation(node)
        edges = [edge for _, edge in input_edges(node)]
        if name == "AccumulateGrad":
            is_known = isinstance(node.variable, torch.nn.Parameter)
        elif len(edges) == len(node.next_functions) and name in _ARRANGING:
            is_known = True
        elif hasattr(node, "_saved_reduction"):  # a batch of one sample can have the shape of a parameter
            is_known = name in _ELEMENTWISE and _shape(edges[0])[:1] != (1,)
        else:
            is_known = name in _ELEMENTWISE and _shape((node, 0)) in map(_shape, edges)
        if not is_known:
            return False
    return True


def _is_recomputed(node: Node) -> bool:
    """Whether reading a constant that the node has saved would run a checkpointed forward pass again."""
    names = {"Mul": ("self", "other"), "Div": ("other",)}.get(operation(node), ("total_weight",))
    if getattr(node, "_saved_reduction", _MEAN) != _MEAN:
        return False
    hooks = (getattr(getattr(node, f"_raw_saved_{name}", None), "unpack_hook", None) for name in names)
    return any(getattr(hook, "__module__", "") == "torch.utils.checkpoint" for hook in hooks)


def input_edges(node: Node) -> Iterator[tuple[int, Edge]]:
    """Yield the index and the producer of each input that needs a gradient."""
    return ((index, edge) for index, edge in enumerate(node.next_functions) if edge[0] is not None)


def _shape(edge: Edge) -> tuple[int, ...]:
    return tuple(edge[0]._input_metadata[edge[1]].shape)


def is_by_constant(node: Node) -> bool:
    """Whether a node multiplies or divides by something that needs no gradient."""
    return (operation(node), [index for index, _ in input_edges(node)]) in (("Mul", [0]), ("Mul", [1]), ("Div", [0]))
