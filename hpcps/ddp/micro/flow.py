"""Follows what the loss of a micro-batch is computed from: its batch, earlier ones, collectives and Python numbers.

A micro-batch may run on another worker only if its loss depends on nothing that stays behind. This is taint tracking on
a trace of operators: each storage carries the origins of its values, an operator passes their union to its results, and
the origins of the loss are read when backward starts. A compiled model shows no operators, so its call counts as one. A
loss with other unrecorded parts is assumed to depend on its batch and on the collectives before it.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from hpcps.torch.intercept.patches import is_fetching
from hpcps.torch.trace.nested import tensors_in
from hpcps.torch.trace.op_trace import Op, OpTrace, View, untraced, views_in

__all__ = ["BatchFlow", "Reading"]

_FILLS = ("fill", "full", "full_like", "new_full", "scalar_tensor", "masked_fill")


class _Origin(NamedTuple):
    """What the values of a storage are computed from."""

    batches: frozenset[int] = frozenset()
    numbers: frozenset[float] = frozenset()
    is_gathered: bool = False
    is_opaque: bool = False
    """Part of the computation outside the model was not recorded, as with a compiled loss function."""


@dataclass(slots=True)
class Reading:
    """What one micro-batch has done.

    Attributes:
        has_loss: a backward pass has started from a loss.
        uses_batch: that loss depends on a tensor of the batch.
        uses_earlier: it depends on an earlier micro-batch.
        uses_gathered: it depends on the result of a collective, or may do so.
        numbers: the Python numbers that it is computed with, and the single values that were made beforehand.
        explained: numbers that follow from the batch: lengths, and values that were read from it.
        gathered_values: the numbers that Python has read from the results of collectives.
        updates_parameters: a parameter was written.
        has_fetched: a ``DataLoader`` was read.
    """

    has_loss: bool = False
    uses_batch: bool = False
    uses_earlier: bool = False
    uses_gathered: bool = False
    numbers: set[float] = field(default_factory=set)
    explained: set[float] = field(default_factory=set)
    gathered_values: list[float] = field(default_factory=list)
    updates_parameters: bool = False
    has_fetched: bool = False


class _ForwardTrace(OpTrace):  # type: ignore[no-untyped-call]
    """Leaves out backward passes, and adds the value of each one-element tensor that was made outside the trace."""

    has_fetched = False
    notes_values = True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if self._is_stopped or torch._C._current_graph_task_id() != -1:
            return func(*args, **(kwargs or {}))
        if is_fetching():
            self.has_fetched = True
        elif not getattr(func, "is_view", False):
            self.note_values(args)
        return super().__torch_dispatch__(func, types, args, kwargs)

    def note_values(self, args: Iterable[Any]) -> None:
        for each in args if self.notes_values else ():
            is_single = type(each) is torch.Tensor and each.layout is torch.strided and each.numel() == 1
            if is_single and not (each.requires_grad or each.is_complex() or each.is_meta or each.is_nested):
                storage = each.untyped_storage()
                if storage._cdata not in self._storages and storage.nbytes() == each.nbytes:
                    self.mark("given", each, value=each.item())


class BatchFlow:
    """The trace of some micro-batches of one thread.

    Args:
        is_late: it begins in the middle of a micro-batch, so what it has not recorded came before any collective.

    Attributes:
        prior_numbers: the numbers that were used before the first collective, and therefore cannot come from one.
    """

    def __init__(self, *, is_late: bool = False) -> None:
        self.prior_numbers: set[float] = set()
        self._is_late = is_late
        self._trace = _ForwardTrace()
        self._trace.notes_values = not is_late
        self._trace.stop()
        self._origins: dict[int, _Origin] = {}
        self._index = -1
        self._has_gathered = False

    def begin(self, batch: object) -> None:
        """Start to record a micro-batch."""
        self._index += 1
        self._trace.has_fetched = False
        self._trace.mark("batch", batch)
        self._trace.resume()

    def note_collective(self, outputs: list[torch.Tensor]) -> None:
        """Record the result of a collective."""
        self._trace.mark("collective", outputs)

    def note_model(self, inputs: object, outputs: object) -> None:
        """Record a forward pass as one operator, because a compiled model shows none of its own."""
        with untraced():
            self._trace.note_values(tensors_in(inputs))
        self._trace.mark("model", outputs, inputs=self._trace.describe([*tensors_in(inputs)]))

    def note_loss(self, losses: object) -> None:
        """Record where a backward pass starts."""
        self._trace.mark("loss", losses)

    def take_overhead_s(self) -> float:
        """Return the time that recording has taken since the last call."""
        overhead_s = self._trace.overhead_s
        self._trace.overhead_s = 0.0
        return overhead_s

    def read(self) -> Reading:
        """Stop recording, and return what has happened since `begin`."""
        self._trace.stop()
        reading = Reading(has_fetched=self._trace.has_fetched)
        for op in self._trace.take():
            for view in op.outputs:
                reading.explained.update(view.shape, [math.prod(view.shape)])
            if op.name == "batch":
                self._origins |= {view.storage: _Origin(frozenset([self._index])) for view in op.outputs}
            elif op.name == "loss":
                self._read_loss(self._join(op.outputs), reading)
            else:
                self._follow(op, reading)
        reading.uses_gathered |= self._has_gathered and not self._trace.is_complete
        return reading

    def _follow(self, op: Op, reading: Reading) -> None:
        inputs = list(views_in(op.args.values()))
        origin = self._join(inputs)
        if op.name == "_local_scalar_dense" and type(op.value) in (int, float):
            if origin.is_gathered:
                reading.gathered_values.append(op.value)
            elif origin.batches == {self._index}:
                reading.explained.add(op.value)
        if numbers := _numbers(op):
            origin = origin._replace(numbers=origin.numbers | numbers)
            self.prior_numbers |= set() if self._has_gathered else numbers
        if op.name == "collective":
            self._has_gathered = True
            origin = origin._replace(is_gathered=True)
        if op.name == "model":  # its inputs are known
            origin = _union([origin, self._join(op.outputs)._replace(is_opaque=False)])
            self._origins |= {view.storage: origin for view in op.outputs if view.requires_grad}
            return
        read = {view.storage for view in inputs}
        for view in op.outputs:
            reading.updates_parameters |= view.is_parameter and view.storage in read and not op.is_collective
            self._origins[view.storage] = _union([origin, self._origins.get(view.storage, _Origin())])

    def _join(self, views: Iterable[View]) -> _Origin:
        return _union(
            [
                self._origins.get(view.storage) or _Origin(is_opaque=view.requires_grad and not view.is_parameter)
                for view in views
            ]
        )

    def _read_loss(self, origin: _Origin, reading: Reading) -> None:
        reading.has_loss = True
        reading.uses_batch |= self._index in origin.batches or origin.is_opaque
        reading.uses_earlier |= bool(origin.batches - {self._index})
        reading.uses_gathered |= origin.is_gathered or (origin.is_opaque and self._has_gathered and not self._is_late)
        reading.numbers |= origin.numbers


def _union(origins: list[_Origin]) -> _Origin:
    return _Origin(
        frozenset().union(*(each.batches for each in origins)),
        frozenset().union(*(each.numbers for each in origins)),
        any(each.is_gathered for each in origins),
        any(each.is_opaque for each in origins),
    )


def _numbers(op: Op) -> set[float]:
    values = [op.value] if op.name == "lift_fresh" else []
    if op.is_pointwise or op.name == "given" or op.name in _FILLS:
        values = list(op.args.values())
    return {float(each) for each in values if type(each) in (int, float) and math.isfinite(each)}
