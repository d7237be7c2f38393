"""How a tensor depends on the samples of a batch, and how each kind of operator changes that.

This is abstract interpretation: a `Label` stands for a tensor's values, and a rule maps the labels of an operator's
operands to that of its result. Rows stay rows under elementwise operators, become a sum or a mean when their dimension
is reduced, and become mixed when samples meet each other or their position matters. The rules look at shapes and
arguments, never at values. An operator without a rule is assumed to keep rows along the first dimension if it keeps
that dimension's size. `sample_flow.py` applies the rules to a trace.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from hpcps.torch.trace.op_trace import Op, View, views_in

__all__ = [
    "SHARED",
    "Cause",
    "Kind",
    "Label",
    "Operand",
    "label_of_rows",
    "label_of_totals",
    "may_be_sequence",
    "mixed",
]


class Kind(enum.Enum):
    """How a tensor depends on the samples."""

    SHARED = enum.auto()
    """Not on how the global batch is split: parameters, constants, and sums over all ranks."""
    ROWS = enum.auto()
    """Each index of one dimension belongs to one sample, and depends on no other."""
    SUM = enum.auto()
    """It is linear in a sum over the local samples."""
    MEAN = enum.auto()
    COUNT = enum.auto()
    """A sum that is kept from being zero, which is only good as a divisor."""
    MIXED = enum.auto()


class Cause(enum.IntEnum):
    """Why a tensor is `Kind.MIXED`. Where two meet, the higher one is kept."""

    NONE = 0
    REORDERED = enum.auto()
    UNTRACKED = enum.auto()
    POSITION = enum.auto()
    SIZE = enum.auto()
    STATISTIC = enum.auto()
    PAIRS = enum.auto()
    GATHER = enum.auto()


class Label(NamedTuple):
    """The dependence of one tensor.

    Args:
        dim: the dimension of its rows.
        inner: consecutive indices of that dimension that belong to the same sample.
        num_rows: the number of rows after which the samples repeat along that dimension, as in ``cat([x, x])``.
        is_ragged: the number of rows, or the count of a mean, depends on the data.
        is_index: it holds row numbers in their order, as from ``arange`` or ``nonzero``.
        is_guess: only its shape, or that of its sources, suggests that it depends on samples.
        is_certain: code has clearly mixed the samples, so a later layer does not clear the label.
        is_routed: it has met something that may only route samples inside a model. A later layer clears this.
        is_pooled: it is a sum over all ranks.
        is_listed: it is computed from a Python list that is the same in each batch, so it is no mask or route.
        node: the autograd node that took a mean.
        num_summed: the elements of the tensor that it is the plain sum of; else 0.
        is_early: it was mixed between two batches, in code that the check's first batch has not shown.
        literal: the Python number that it was made from.
        site: the script's line of the operator that has mixed the samples, or routed them.
    """

    kind: Kind
    dim: int = 0
    inner: int = 1
    num_rows: int = 0
    is_ragged: bool = False
    is_index: bool = False
    is_guess: bool = False
    cause: Cause = Cause.NONE
    is_certain: bool = False
    is_routed: bool = False
    is_pooled: bool = False
    is_listed: bool = False
    is_early: bool = False
    node: int = -1
    num_summed: int = 0
    literal: float = 0.0
    site: str = ""


class Operand(NamedTuple):
    """A tensor argument of an operator."""

    name: str
    view: View
    label: Label


SHARED = Label(Kind.SHARED)

_PRODUCTS = {
    "mm": ("mk", "kn", "mn"), "addmm": ("mk", "kn", "mn"), "bmm": ("bmk", "bkn", "bmn"),
    "baddbmm": ("bmk", "bkn", "bmn"), "mv": ("mk", "k", "m"), "addmv": ("mk", "k", "m"), "dot": ("k", "k", ""),
}  # fmt: skip
"""The dimensions of the two factors and of the result."""
_COPIES = ("_to_copy", "clone", "copy", "_pin_memory", "wait_tensor")
_ANY_LAYOUT = (*_COPIES, "fill", "zero", "native_layer_norm", "native_dropout", "constant_pad_nd", "bernoulli")
_LINEAR = (*_COPIES, "sum", "mean", "neg", "nan_to_num", "add", "sub", "rsub", "stack", "cat")
_MATRIX_FUNCTIONS = ("linalg", "_linalg", "tril", "triu", "trace", "cholesky")
_MAX_EPSILON = 1e-3
"""A number up to this, added to a count, only prevents a division by zero."""


def mixed(cause: Cause) -> Label:
    """Return the label of a tensor whose samples cannot be separated."""
    return Label(Kind.MIXED, cause=cause)


def label_of_totals(op: Op, operands: Sequence[Operand]) -> Label:
    """Return the label of an operator's result. Its operands are sums or means over the batch, or shared."""
    totals = [each for each in operands if each.label.kind is not Kind.SHARED]
    first = totals[0].label
    if op.name in _COPIES and len(totals) == 1:
        return first
    bound = op.args.get("min", op.args.get("other"))
    if first.kind is Kind.SUM and len(totals) == 1 and not totals[0].view.requires_grad:
        is_clamp = op.name in ("clamp", "clamp_min", "maximum") and op.args.get("max") is None
        if isinstance(bound, View):
            bound = operands[-1].label.literal or 1.0
        if isinstance(bound, int | float) and 0 < bound <= (1 if is_clamp else _MAX_EPSILON * (op.name == "add")):
            return Label(Kind.COUNT)
        if op.name == "rsub" and bound == first.num_summed > 0:  # mask.numel() - mask.sum() counts the others
            return Label(Kind.SUM)
        if op.name in ("add", "sub", "rsub"):  # the offset would count once per worker
            return first if bound == 0 else mixed(Cause.STATISTIC)
    is_scaled = len(totals) == 1 and (op.name in ("mul", "dot") or (op.name == "div" and totals[0].name == "self"))
    if first.kind is Kind.COUNT or any(each.label.kind is not first.kind for each in totals):
        return mixed(Cause.STATISTIC)
    if not (is_scaled or op.name in _LINEAR):
        return mixed(Cause.STATISTIC)
    is_ragged = any(each.label.is_ragged for each in totals)
    return first._replace(is_ragged=is_ragged, node=first.node if len(totals) == 1 else -1, num_summed=0)


def label_of_rows(op: Op, operands: Sequence[Operand], output: View) -> Label:
    """Return the label of an operator's result. Its operands have rows, or are shared."""
    rows = _rows(operands)
    first = rows[0]
    if op.name in _PRODUCTS:
        return _product(op, operands)
    if op.name in ("index", "index_put", "_index_put_impl"):
        return _indexed(op, operands, output)
    if op.name == "index_select" and first.name == "index":
        return first.label._replace(dim=op.args["dim"] % len(output.shape), is_index=False)
    if op.name == "gather" and first.name == "index" and len(output.shape) == 1 and _is_data(first):
        return first.label  # a lookup in a table
    if op.name == "embedding":
        return first.label if first.name == "indices" else mixed(Cause.REORDERED)
    if op.name in ("nonzero", "masked_select"):
        return Label(Kind.ROWS, is_ragged=True, is_index=op.name == "nonzero")
    if "dist" in op.name and (len(rows) > 1 or "pdist" in op.name) and first.label.dim >= len(first.view.shape) - 2:
        return mixed(Cause.PAIRS)
    # A sequence that happens to be as long as the batch may have been taken for it.
    if any(may_be_sequence(op, each) and each.view.shape.count(each.label.num_rows) == 1 for each in rows):
        return mixed(Cause.PAIRS)
    if isinstance(op.args.get("reduction"), int):
        return _loss_function(op, operands, output)
    if op.is_pointwise or op.name in ("copy", "masked_fill", "where"):
        return _broadcast(operands, output, keeps_index=op.name in _COPIES)
    if "dim" in op.args or "dims" in op.args or op.name in ("sum", "mean"):
        return _along_dims(op, operands, output)
    is_matrix = op.name.startswith(_MATRIX_FUNCTIONS) and first.label.dim >= len(first.view.shape) - 2
    if is_matrix or "unique" in op.name or op.name in ("bincount", "histc") or not output.shape:
        return mixed(Cause.STATISTIC)
    if op.name == "repeat":
        return first.label._replace(dim=first.label.dim + len(output.shape) - len(first.view.shape))
    # Convolutions, pooling, attention and the like treat the first dimension as a batch.
    dim = first.label.dim
    is_batched = dim == 0 or op.name in _ANY_LAYOUT or op.name.endswith("_like") or "rnn" in op.name
    if is_batched and output.shape[dim : dim + 1] == first.view.shape[dim : dim + 1]:
        return first.label
    return mixed(Cause.UNTRACKED)


def _rows(operands: Sequence[Operand]) -> list[Operand]:
    """Return the operands with rows. One whose shape only suggests rows yields to the others."""
    rows = [each for each in operands if each.label.kind is Kind.ROWS]
    return [each for each in rows if not each.label.is_guess] or rows


def may_be_sequence(op: Op, operand: Operand) -> bool:
    """Whether fused attention or a fused RNN may take the samples for a sequence, as with a wrong ``batch_first``."""
    label = operand.label
    shape = operand.view.shape
    if "scaled_dot_product" in op.name and operand.name == "key":
        dim = len(shape) - 2
    elif "rnn" in op.name and operand.name == "input" and len(shape) == 3:
        dim = int(bool(op.args.get("batch_first")) and "mkldnn" not in op.name)  # oneDNN's input is always time-major
    else:
        return False
    is_clear = not (label.is_guess or label.is_ragged) and label.num_rows > 1
    return is_clear and label.dim == dim and shape[dim] == label.num_rows


def _broadcast(operands: Sequence[Operand], output: View, *, keeps_index: bool = False) -> Label:
    """Align the operands at their last dimensions. Rows that then lie along two dimensions form pairs."""
    rows = _rows(operands)
    places = {each.label.dim - len(each.view.shape) for each in rows}
    if len(places) > 1:
        return mixed(Cause.PAIRS)
    (place,) = places
    if any(_varies(each, place) for each in operands):
        return mixed(Cause.POSITION)
    label = max((each.label for each in rows), key=lambda each: each.inner)
    return label._replace(dim=len(output.shape) + place, is_index=label.is_index and keeps_index)


def _varies(operand: Operand, dim: int) -> bool:
    """Whether a shared tensor has a value for each row, which makes a sample's place in the batch matter."""
    view = operand.view
    if operand.label.kind is not Kind.SHARED or not -len(view.shape) <= dim < len(view.shape):
        return False
    return view.shape[dim] > 1 and view.strides[dim] != 0


def _product(op: Op, operands: Sequence[Operand]) -> Label:
    *layouts, result = _PRODUCTS[op.name]
    factors = [each for each in operands if each.name != "out"][-2:]
    rows = [
        (each.label, layout[each.label.dim])
        for each, layout in zip(factors, layouts, strict=True)
        if each.label.kind is Kind.ROWS
    ]
    rows = [each for each in rows if not each[0].is_guess] or rows
    letters = {letter for _, letter in rows}
    if len(letters) != 1:
        return mixed(Cause.PAIRS if letters else Cause.UNTRACKED)
    label, letter = rows[0]
    if letter == "k":
        return Label(Kind.SUM) if len(rows) == 2 else mixed(Cause.POSITION)
    return label._replace(dim=result.index(letter), is_index=False)


def _loss_function(op: Op, operands: Sequence[Operand], output: View) -> Label:
    rows = [each for each in operands if each.label.kind is Kind.ROWS and each.name != "weight"]
    if not rows or any(each.name == "target" and _varies(each, 0) for each in operands):
        return mixed(Cause.POSITION)
    if any(each.label.dim for each in rows) and "nll" in op.name:
        return mixed(Cause.STATISTIC)  # the samples are its classes
    if len({each.label.dim for each in rows if each.view.shape == rows[0].view.shape}) > 1:
        return mixed(Cause.PAIRS)  # it has broadcast [n, 1] against [n]
    label = rows[0].label
    is_mean = op.args["reduction"] == 1
    if op.name.endswith("backward"):
        return mixed(Cause.SIZE) if is_mean else label
    if output.shape:
        return label
    if not is_mean:
        return Label(Kind.SUM)
    is_counted = op.value is not None and float(op.value) != torch.Size(op.args["target"].shape).numel()
    return Label(Kind.MEAN, is_ragged=label.is_ragged or is_counted, node=op.node)


def _along_dims(op: Op, operands: Sequence[Operand], output: View) -> Label:
    rows = _rows(operands)
    label = rows[0].label._replace(is_index=False)
    rank = len(rows[0].view.shape)
    given: Any = op.args.get("dim", op.args.get("dims"))
    if op.name == "stack":
        label = _broadcast(operands, rows[0].view)
        return label._replace(dim=label.dim + (given % (rank + 1) <= label.dim))
    dims = [each % rank for each in ([given] if isinstance(given, int) else given or range(rank))]
    if label.dim not in dims:
        if any(each.label.dim != label.dim and len(each.view.shape) == rank for each in rows):
            return mixed(Cause.PAIRS)
        is_dropped = len(output.shape) < rank
        return label._replace(dim=label.dim - is_dropped * sum(each < label.dim for each in dims))
    if op.name in ("sum", "nansum"):
        return Label(Kind.SUM, num_summed=torch.Size(rows[0].view.shape).numel())
    if op.name == "mean":
        return Label(Kind.MEAN, is_ragged=label.is_ragged, node=op.node)
    if op.name == "cat":
        return label if all(each.label.kind is Kind.ROWS for each in operands) else mixed(Cause.POSITION)
    if op.name == "index_select" and operands[-1].label.is_index:
        return label._replace(is_ragged=label.is_ragged or operands[-1].label.is_ragged)
    return mixed(Cause.REORDERED if op.name in ("flip", "roll", "index_select", "gather") else Cause.STATISTIC)


def _indexed(op: Op, operands: Sequence[Operand], output: View) -> Label:
    """Handle ``x[indices]`` and assignments to it."""
    source = operands[0]
    by_view = {each.view: each for each in operands}
    by_dim: list[Operand | None] = []
    for index in op.args["indices"]:
        by_dim += [None] if index is None else [by_view[index]] * (len(index.shape) if _is_mask(index) else 1)
    used = [dim for dim, each in enumerate(by_dim) if each is not None]
    start = used[0] if len(used) == used[-1] - used[0] + 1 else 0
    index_rank = max(1 if _is_mask(each) else len(each.shape) for each in views_in(op.args["indices"]))
    is_by_data = all(_is_data(each) for each in operands[1:]) and op.name == "index" and not source.view.requires_grad
    if source.label.kind is not Kind.ROWS or (source.label.is_guess and is_by_data):  # a lookup in a table
        index = next(each for each in operands[1:] if each.label.kind is Kind.ROWS)
        if op.name != "index" or _is_mask(index.view):
            return mixed(Cause.POSITION)
        return index.label._replace(dim=start + index_rank + index.label.dim - len(index.view.shape), is_index=False)
    label = source.label
    index = by_dim[label.dim] if label.dim < len(by_dim) else None
    if index is None:
        if any(each is not None and each.label.kind is Kind.ROWS and not each.label.is_guess for each in by_dim):
            return mixed(Cause.PAIRS)
        is_before = label.dim < start or op.name != "index"
        return label if is_before else label._replace(dim=label.dim + index_rank - sum(d < label.dim for d in used))
    is_selection = _is_mask(index.view) and index.label.kind is Kind.ROWS
    if not (is_selection or index.label.is_index):
        return mixed(Cause.POSITION if _is_mask(index.view) else Cause.REORDERED)
    if op.name != "index":
        return label
    if is_selection or index.label.is_ragged:
        return Label(Kind.ROWS, dim=start, is_ragged=True)
    return label._replace(dim=start) if output.shape[start] == source.view.shape[label.dim] else mixed(Cause.POSITION)


def _is_data(index: Operand) -> bool:
    """Whether an index holds values of the samples, such as classes, and not the numbers of rows."""
    label = index.label
    return label.kind is Kind.ROWS and not (label.is_guess or label.is_index or _is_mask(index.view))


def _is_mask(view: View) -> bool:
    return view.dtype in (torch.bool, torch.uint8)
