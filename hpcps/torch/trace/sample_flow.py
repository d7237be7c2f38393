"""Follows the samples of a batch through a trace of operators, to show that a loss is a sum over samples.

Every storage gets a label (``sample_labels.py``). A tensor that was made outside the trace has rows if its shape fits
the batch size, unless an earlier batch has used it too (``constants.py``). Inside a model, code often routes tokens in
ways that no rule follows, so there the result of a layer has rows again, unless real values of several samples were
clearly combined.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from hpcps.torch.trace.blind_spots import BlindSpot, BlindSpots
from hpcps.torch.trace.carried_rows import CarriedRows
from hpcps.torch.trace.constants import Constants
from hpcps.torch.trace.loss_trace import BACKWARD, EXPORTED, FORWARD, GRADIENTS, OUTPUTS, REFILLED
from hpcps.torch.trace.number_flow import Number, NumberFlow, numbers_in
from hpcps.torch.trace.op_trace import Op, View, views_in
from hpcps.torch.trace.read_numbers import ReadNumbers
from hpcps.torch.trace.sample_labels import SHARED, Cause, Kind, Label, Operand, label_of_rows, label_of_totals, mixed
from hpcps.torch.trace.unweighted import UnweightedGradients

__all__ = ["SampleFlow", "is_multiple"]

_FACTORIES = ("empty", "zeros", "ones", "full", "rand", "new_", "lift_fresh", "scalar_tensor", "normal")
_LAYERS = ("mm", "addmm", "convolution", "embedding")
_STATISTICS = (
    "max", "min", "amax", "amin", "aminmax", "std", "var", "std_mean", "var_mean", "median", "linalg_vector_norm",
    "logsumexp", "_softmax", "_log_softmax",
)  # fmt: skip
"""Operators that no routing of tokens applies across samples."""
_MAX_VIEWS = 4
"""A leading dimension of up to this many batch sizes is taken for concatenated views of each sample."""


class SampleFlow:
    """The labels of one trace.

    Args:
        num_workers: scripts multiply their batch size by it.

    Attributes:
        by_node: the label of each differentiable result since the last `follow`, by its node's sequence number.
        sites: the script's line of each, likewise.
        in_models: the Python numbers that have entered a model's rows since then; compiled code may hide their way on.
        early: numbers that were used between a backward pass and the next batch's forward pass.
        pooled: numbers that have scaled a sum over all ranks, and are multiples of the batch size.
        mixed_input: the label of an input of a model that was mixed since the last `follow`; else shared.
        numbers: the Python numbers behind each tensor, apart from the divisors of ``visible`` nodes.
        read: the numbers that the script has read from tensors.
        carried: finds rows that one batch hands to the next.
        has_read_statistic: the script has read a statistic of its batch, other than a loss, into Python.
        totals: the values of those that are sums or means, by the number of such reads since a batch began. Extremes
            are left out, because torch reads them itself on a CPU, as in ``one_hot``.
        total_sites: the script's line of each.
        blind_spots: what the labels take on trust.
        reads_in_model: one of the totals was read inside a model.
        has_batch_norm: batch statistics have normalized a layer.
        reorders_inputs: the script mixes its input with a reordered copy, as mixup does.
        unweighted: finds gradients that reach a parameter without weights.
        node_counts: set by the owner: first dimensions that count the nodes of a batch of graphs.
    """

    def __init__(self, num_workers: int) -> None:
        self.by_node: dict[int, Label] = {}
        self.sites: dict[int, str] = {}
        self.in_models: set[Number] = set()
        self.early: set[Number] = set()
        self.pooled: set[Number] = set()
        self.mixed_input = SHARED
        self.numbers = NumberFlow()
        self.read = ReadNumbers()
        self.carried = CarriedRows()
        self.has_read_statistic = False
        self.totals: dict[int, list[object]] = {}
        self.total_sites: dict[int, str] = {}
        self.blind_spots = BlindSpots()
        self.reads_in_model = False
        self.has_batch_norm = False
        self.reorders_inputs = False
        self.unweighted = UnweightedGradients()
        self.node_counts: frozenset[int] = frozenset()
        self._num_workers = num_workers
        self._size = 0
        self._labels: dict[int, tuple[Label, int]] = {}
        """By storage: its label, and for rows the bytes from one sample to the next."""
        self._constants = Constants()
        self._differentiable: set[int] = set()
        self._visible: frozenset[int] = frozenset()
        self._cleared: frozenset[float] = frozenset()
        self._pinnable_literals: set[float] = set()
        self._takes_whole = False
        self._num_batches = 0
        self._num_totals = 0
        self._depth = 0
        self._is_in_batch = False

    def follow(
        self, ops: Sequence[Op], *, size: int, visible: Iterable[int] = (), cleared: Iterable[float] = ()
    ) -> None:
        """Label the results of further operators.

        Args:
            ops: the next records of the trace.
            size: the local batch size.
            visible: autograd nodes whose constants the caller checks itself.
            cleared: numbers that are known not to follow the batch size.
        """
        self._size = max(1, size)
        self._visible = frozenset(visible)
        self._cleared = frozenset(cleared)
        self.in_models = set()
        self.read.has_round_match = False
        self.mixed_input = SHARED
        for op in ops:
            if op.name.startswith("<"):
                self._on_mark(op)
            else:
                self.unweighted.follow(op)
                self._takes_whole = False
                self._on_op(op)
                if not op.is_backward:
                    self._follow_numbers(op)

    def label(self, view: View) -> Label:
        """Return the current label of a tensor."""
        if view.is_parameter:
            return SHARED
        if view.storage not in self._labels:
            self._constants.outside.add(view.storage)
            seed = self._by_shape(view)
            is_helper = self._depth and seed.kind is Kind.ROWS and not view.requires_grad  # a mask or a table
            self._store(view, seed._replace(is_guess=True) if is_helper else seed)
        label, stride = self._labels[view.storage]
        if label.kind is not Kind.ROWS:
            return label
        steps = [each * view.dtype.itemsize for each in view.strides]  # a complex tensor has real views
        for dim, (length, step) in enumerate(zip(view.shape, steps, strict=True)):
            if label.num_rows < 2 and length == label.num_rows:
                return label._replace(dim=dim)
            if length > 1 and step and stride and not stride % step and not length * step % (stride * label.num_rows):
                return label._replace(dim=dim, inner=stride // step)
        return SHARED if label.is_guess else mixed(Cause.UNTRACKED)  # a part of the rows

    def _follow_numbers(self, op: Op) -> None:
        if op.digest and self._by_shape(op.outputs[0]).kind is Kind.ROWS:  # a literal with a value for each sample
            return
        is_visible = op.name in ("mul", "div") and op.node in self._visible
        self.numbers.follow(op, batch=self._num_batches, is_visible=is_visible, takes_whole=self._takes_whole)
        if not self._is_in_batch:
            self.early |= numbers_in(op)
        if self._depth and not is_visible and self.by_node.get(op.node, SHARED).kind is Kind.ROWS:
            self.in_models |= numbers_in(op)

    def _on_mark(self, op: Op) -> None:
        if op.name == FORWARD:
            if op.args["is_new"]:
                self._begin_batch()
            for view in op.outputs:
                self._check_input(view)
            rows = [view for view in op.outputs if self.label(view).kind is Kind.ROWS]
            self.blind_spots.begin_forward(rows, site=op.args["site"], is_new=op.args["is_new"])
            if not rows:
                self._note_input(mixed(Cause.UNTRACKED)._replace(site=op.args["site"]))
            self.in_models |= self.numbers.numbers_of(op.outputs)
            self._depth += 1
        elif op.name == OUTPUTS:
            self._depth = max(0, self._depth - 1)
            for view in op.outputs:
                label = self.label(view)
                is_lost = label.kind is Kind.MIXED and not label.is_certain
                if (
                    is_lost
                    or (label.is_guess and label.kind is Kind.ROWS)
                    or (op.args["is_opaque"] and not label.is_certain)
                ):
                    found = self._by_shape(view)
                    if is_lost and found.kind is Kind.ROWS and view.requires_grad and label.site:
                        self.blind_spots.add(BlindSpot.LAYER, label.site)
                    self._store(view, found._replace(is_guess=False) if found.kind is Kind.ROWS else label)
        elif op.name == BACKWARD:
            self.unweighted.begin_backward()
            self._is_in_batch = False
            self.carried.begin_backward()
            self.read.begin_backward()
            self.blind_spots.begin_backward()
        elif op.name == EXPORTED:
            self._on_export(op)
        elif op.name == REFILLED:
            for view in op.outputs:
                self._constants.forget(view.storage)
                self._store(view, self._by_shape(view))
        elif op.name == GRADIENTS:  # their shapes say nothing about samples
            for view in op.outputs:
                self._store(view, SHARED)
        else:
            for view in op.outputs:
                self._store(view, mixed(Cause.GATHER)._replace(is_certain=True, site=op.args["site"]))

    def _begin_batch(self) -> None:
        self._num_batches += 1
        self._num_totals = 0
        self.carried.begin_batch()
        for storage in self._constants.begin_batch():
            if storage in self._labels and self._labels[storage][0].cause is not Cause.GATHER:
                self._labels[storage] = SHARED, 0
        for storage, (label, _) in self._labels.items():
            if label.is_guess and label.kind in (Kind.SUM, Kind.MEAN):  # a running average of the first batch
                self._labels[storage] = label._replace(is_guess=False), 0
        self._is_in_batch = True

    def _check_input(self, view: View) -> None:
        label = self.label(view)
        if label.kind is Kind.ROWS:
            self._store(view, label._replace(is_guess=False))
        elif label.cause is Cause.REORDERED and not view.requires_grad:
            self.reorders_inputs = True
            self._store(view, self._by_shape(view))
        elif view.shape:
            self._note_input(label)

    def _note_input(self, label: Label) -> None:
        self.mixed_input = max(self.mixed_input, label, key=lambda each: each.cause)

    def _on_op(self, op: Op) -> None:
        if self.unweighted.is_in_weighted or not (op.outputs or op.value is not None):
            return
        if not self._is_in_batch:
            self._labels |= dict.fromkeys(self._constants.used_again(op, known=self._labels), (SHARED, 0))
        known = len(self._labels)
        operands = [Operand(name, view, self.label(view)) for name, arg in op.args.items() for view in views_in([arg])]
        self._constants.follow(op, operands, is_in_batch=self._is_in_batch, has_new=len(self._labels) > known)
        if op.name == "_local_scalar_dense":
            self._on_read(op, operands)
            return
        is_in_loss = op.node >= 0 and self._is_in_batch
        self.blind_spots.follow(op, operands, is_in_loss=is_in_loss, is_factor=op.node in self._visible)
        if "batch_norm" in op.name:  # its statistics are the layer's own affair, which the user is told about
            self.has_batch_norm |= bool(op.args.get("training")) and operands[0].label.kind is Kind.ROWS
            self._store(op.outputs[0], operands[0].label if op.outputs[0].shape == operands[0].view.shape else SHARED)
            return
        for position, output in enumerate(op.outputs):
            label = self._result(op, operands, output)
            if label is None or (position and label.cause is Cause.UNTRACKED):
                self._labels.pop(output.storage, None)
                self._constants.of_this_batch.discard(output.storage)
                continue
            if any(each.label.is_routed for each in operands) and not _is_layer(op, operands):
                label = label._replace(is_routed=True)
            if (label.cause or label.is_routed) and not label.site:
                label = label._replace(site=_site(op, operands, label), is_early=not self._is_in_batch)
            self._store(output, label)
            is_for_next = label.kind is not Kind.SHARED and not self._is_in_batch
            if op.written and (label.kind is Kind.MEAN or is_for_next):  # a running statistic, updated in place
                self._constants.of_this_batch.discard(output.storage)
            self.carried.follow(op, operands, output, has_rows=label.kind is Kind.ROWS)
            if op.node >= 0:
                self._differentiable.add(output.storage)
                self.by_node.setdefault(op.node, label)
                self.sites[op.node] = op.site
                self._constants.of_this_batch.add(output.storage)

    def _on_export(self, op: Op) -> None:
        op.site = op.args["site"]
        for view in op.outputs:
            if _is_of_samples(self.label(view) if view.storage in self._labels else self._by_shape(view)):
                self.blind_spots.note_read(op, view)
                self.has_read_statistic |= bool(view.shape) or view.storage not in self._differentiable

    def _on_read(self, op: Op, operands: Sequence[Operand]) -> None:
        for _, view, label in operands:
            if _is_of_samples(label):
                self.blind_spots.note_read(op, view)
            self.read.add(op.value, label)
            is_local = _is_of_samples(label) and not isinstance(op.value, bool)
            if is_local and view.storage not in self._differentiable:
                self.has_read_statistic = True
                if label.kind is not Kind.MIXED:
                    self.totals.setdefault(self._num_totals, []).append(op.value)
                    self.total_sites[self._num_totals] = op.site
                    self._num_totals += 1
                    self.reads_in_model |= self._depth > 0

    def _result(self, op: Op, operands: list[Operand], output: View) -> Label | None:
        """Return the label of a result; None if its shape is to decide."""
        if op.is_collective:
            return _collective(op, operands)
        if op.name.startswith(_FACTORIES) and not op.name.endswith("_like") and op.name != "normal_functional":
            return self._new_tensor(op, output)
        if op.name.startswith("_amp_"):  # a loss scaler, also on the flat or sharded gradients of a library
            return SHARED
        if op.name == "arange":
            return SHARED._replace(is_index=True)
        operands = [each for each in operands if each.name != "out"]
        if op.name in ("mul", "div") and op.node in self._visible:
            return next(each.label for each in operands if each.view.requires_grad)
        operands += self._read_operands(op)
        data = [each for each in operands if each.label.kind is not Kind.SHARED]
        if not data and any(each.label.is_pooled for each in operands):
            return self._from_pooled(op)
        if not data:
            is_listed = any(each.label.is_listed for each in operands) and output.shape[:1] == (self._size,)
            return operands[0].label if op.name in ("_to_copy", "clone") else SHARED._replace(is_listed=is_listed)
        if self._scales_by_size(op, operands, data[0].view):
            return mixed(Cause.SIZE)
        label = self._combine(op, operands, output)
        if label.cause is Cause.REORDERED and self.reorders_inputs and op.node < 0:
            return None  # the targets of mixup
        if self._depth and label.kind is Kind.MIXED and not label.is_certain and op.name in _LAYERS:
            if any(each.label.kind is Kind.MIXED and each.view.dtype.is_floating_point for each in operands):
                self.blind_spots.add(BlindSpot.LAYER, label.site or op.site)
            length = output.shape[0] if output.shape else 0
            if length and not length % self._size and length not in self.node_counts:
                return Label(Kind.ROWS, inner=length // self._size, num_rows=self._size)
            return Label(Kind.ROWS, is_ragged=True)
        return label

    def _combine(self, op: Op, operands: list[Operand], output: View) -> Label:
        is_guess = all(each.label.is_guess for each in operands if each.label.kind is not Kind.SHARED)
        is_routed = False
        if self._depth and op.name != "index" and any(each.label.kind is Kind.ROWS for each in operands):
            if op.is_pointwise and output.dtype.is_floating_point and any(map(self._is_statistic, operands)):
                return mixed(Cause.STATISTIC)._replace(is_certain=True)
            is_routed = any(_may_route(each) and _is_of_samples(each.label) for each in operands)
            operands = [_as_shared(each) if _may_route(each) else each for each in operands]
        labels = [each.label for each in operands]
        kinds = {label.kind for label in labels} - {Kind.SHARED}
        if Kind.MIXED in kinds:
            label = max(labels, key=lambda label: (label.is_certain, label.cause))
            return label._replace(is_guess=is_guess)
        if Kind.ROWS not in kinds:
            label = label_of_totals(op, operands)
        elif len(kinds) > 1:
            label = mixed(Cause.STATISTIC)
        else:
            label = label_of_rows(op, operands, output)
        if label.kind is Kind.ROWS:
            return label._replace(is_routed=is_routed)
        is_statistic = label.cause is Cause.STATISTIC and (kinds != {Kind.ROWS} or op.name in _STATISTICS)
        is_real = not is_guess and all(each.view.dtype.is_floating_point for each in operands)
        is_certain = (is_statistic and is_real) or (op.node >= 0 and label.cause is Cause.PAIRS)
        return label._replace(is_certain=is_certain, is_guess=is_guess and op.node < 0, is_routed=is_routed)

    def _is_statistic(self, operand: Operand) -> bool:
        """Whether an operand is a total of the batch or a function of one. In arithmetic even a count is no route."""
        label = operand.label
        is_derived = label.cause is Cause.STATISTIC and self._by_shape(operand.view).kind is not Kind.ROWS
        return _is_of_samples(label) and (is_derived or label.kind not in (Kind.ROWS, Kind.MIXED))

    def _from_pooled(self, op: Op) -> Label:
        """Label a function of a sum over all ranks, which scripts divide by ``len(x) * world_size``."""
        number = op.args.get("other") if op.name in ("mul", "div") else None
        if isinstance(number, int | float) and number:
            value = max(abs(number), 1 / abs(number))
            if abs(number) not in self._cleared and is_multiple(value, self._size) and value != self._num_workers:
                self.pooled |= numbers_in(op)
                if not op.is_pinnable:
                    return mixed(Cause.SIZE)._replace(is_certain=True)
        return SHARED._replace(is_pooled=True)

    def _new_tensor(self, op: Op, output: View) -> Label | None:
        number = op.args.get("fill_value", op.args.get("s", op.value))
        if self._constants.is_repeated_literal(op):
            if output.dtype.is_floating_point and self._is_table(op.distinct):
                return SHARED._replace(is_listed=output.shape[:1] == (self._size,))
            label = self._by_shape(output)  # such as class weights, whose number may be the batch size by chance
            return label._replace(is_guess=label.kind is Kind.ROWS)
        if not isinstance(number, int | float):
            return None
        if math.prod(output.shape) == 1:
            if op.is_pinnable:
                self._pinnable_literals.add(abs(number))
            label = self.read.label(number)
            return label._replace(literal=number) if label.kind is Kind.SHARED else label
        return mixed(Cause.SIZE) if not op.is_pinnable and self._is_size(number, output) else None

    def _is_table(self, values: tuple[float, ...]) -> bool:
        """Whether a repeated literal holds weights by class or by place, and not labels that are equal by chance."""
        if set(values) <= {0, 1}:
            return False
        return len(values) > 1 or any(is_multiple(abs(values[0]) ** power, self._size) for power in (1, 2))

    def _read_operands(self, op: Op) -> list[Operand]:
        """Return the numbers among an operator's arguments that the script has computed from its batch."""
        if self._depth or not op.is_pointwise:
            return []
        numbers = [(name, each) for name, each in op.args.items() if isinstance(each, float)]
        found = [(name, self.read.label(each)) for name, each in numbers]
        scalar = op.outputs[0]._replace(shape=(), strides=(), requires_grad=False)
        return [Operand(name, scalar, label) for name, label in found if label.kind is not Kind.SHARED]

    def _scales_by_size(self, op: Op, operands: Sequence[Operand], view: View) -> bool:
        """Return whether an operator scales batch data by what may be the batch size, and cannot be replaced if so."""
        if op.name in ("mul", "div"):
            literals = {abs(each.label.literal) for each in operands} - self._pinnable_literals
            numbers = [op.args.get("other"), *literals]
        else:
            numbers = [op.args.get("alpha")]
        self._takes_whole = any(self._is_size(each, view) for each in numbers if isinstance(each, int | float))
        return self._takes_whole and not op.is_pinnable

    def _is_size(self, number: float, view: View) -> bool:
        """Models have many constants, such as the scale of attention; only a second batch size can tell for those."""
        if self._depth or abs(number) in (0, 1) or abs(number) in self._cleared or not math.isfinite(number):
            return False
        multiples = {1, self._num_workers, math.prod(view.shape) // self._size}
        value = max(abs(number), 1 / abs(number))
        return any(math.isclose(value, self._size * each, rel_tol=1e-6) for each in multiples)

    def _by_shape(self, view: View) -> Label:
        size = self._size
        if view.shape and view.shape[0] != size and view.shape[0] in self.node_counts:
            return Label(Kind.ROWS, is_ragged=True)
        if size in view.shape:
            dim = view.shape.index(size)
            if not dim or view.shape[0] % size or view.shape[0] > _MAX_VIEWS * size:
                return Label(Kind.ROWS, dim=dim, num_rows=size, is_guess=math.prod(view.shape[:dim]) > 1)
        if view.shape and view.shape[0] and not view.shape[0] % size:
            is_views = view.shape[0] <= _MAX_VIEWS * size
            return Label(Kind.ROWS, num_rows=size if is_views else 0, is_guess=not is_views)
        return SHARED

    def _store(self, view: View, label: Label) -> None:
        stride = 0
        if label.kind is Kind.ROWS and label.dim >= len(view.shape):
            label = mixed(Cause.UNTRACKED)
        elif label.kind is Kind.ROWS:
            length = view.shape[label.dim]
            if not label.num_rows or length % (label.inner * label.num_rows):
                label = label._replace(inner=1, num_rows=length)
            stride = view.strides[label.dim] * view.dtype.itemsize * label.inner
        self._labels[view.storage] = label, stride


def is_multiple(number: float, size: int) -> bool:
    """Return whether a positive number, or its inverse, is a multiple of a batch size."""
    ratio = max(number, 1 / number) / size
    return math.isfinite(ratio) and round(ratio) > 0 and math.isclose(ratio, round(ratio), rel_tol=1e-6)


def _site(op: Op, operands: Sequence[Operand], label: Label) -> str:
    """Return the line that has routed an operand, if that is all there is against a result; else the operator's."""
    routed = [each.label.site for each in operands if each.label.is_routed and not label.cause]
    return routed[0] if routed else op.site


def _is_layer(op: Op, operands: Sequence[Operand]) -> bool:
    return op.name in _LAYERS and any(each.label.kind is Kind.SHARED for each in operands)


def _is_of_samples(label: Label) -> bool:
    return label.kind is not Kind.SHARED and not label.is_guess


def _may_route(operand: Operand) -> bool:
    """Whether an operand inside a model may be a mask, a table of positions or a route of tokens."""
    view = operand.view
    label = operand.label
    is_total = label.kind is not Kind.MIXED and _is_of_samples(label) and view.dtype.is_floating_point
    return not (view.requires_grad or label.is_certain or label.is_listed or label.kind is Kind.ROWS or is_total)


def _as_shared(operand: Operand) -> Operand:
    return operand._replace(label=SHARED, view=operand.view._replace(strides=(0,) * len(operand.view.shape)))


def _collective(op: Op, operands: Sequence[Operand]) -> Label:
    """A sum over all ranks does not depend on the split. Rows and means of other ranks do."""
    is_in_place = not any(each.name.startswith("input") for each in operands)
    labels = [each.label for each in operands if is_in_place or each.name.startswith("input")]
    if all(label.kind in (Kind.SHARED, Kind.SUM, Kind.COUNT) or label.is_guess for label in labels):
        return SHARED._replace(is_pooled=any(label.kind in (Kind.SUM, Kind.COUNT) for label in labels))
    is_mean = all(label.kind is Kind.MEAN for label in labels) or "reduce" in op.name
    return mixed(Cause.STATISTIC if is_mean else Cause.GATHER)._replace(is_certain=not is_mean)
