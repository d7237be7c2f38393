"""Follows what the loss of a micro-batch is computed from: its batch, earlier ones, collectives and constants.

A micro-batch may run on another worker only if its loss depends on nothing that stays behind. This is taint tracking on
a trace of operators: each storage carries the origins of its values, an operator passes their union to its results, and
the origins of the loss are read when backward starts. A compiled model shows no operators, so its call counts as one. A
loss with other unrecorded parts is assumed to depend on its batch and on the collectives before it.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from hpcps.ddp.checks.fingerprints import fingerprint, is_readable
from hpcps.ddp.data.packing import numbers_in
from hpcps.ddp.micro.constants import Constant, Role
from hpcps.torch.intercept.patches import is_fetching
from hpcps.torch.intercept.sites import script_site
from hpcps.torch.trace.nested import tensors_in
from hpcps.torch.trace.op_trace import Op, OpTrace, View, untraced, views_in

__all__ = ["BATCH", "LOSS", "MODEL", "BatchFlow", "Reading", "produced"]

BATCH = "<batch>"
"""Marks the tensors of a micro-batch."""
MODEL = "<model>"
"""Marks the outputs of a model; its argument has the inputs."""
LOSS = "<loss>"
"""Marks where a backward pass starts."""
_COLLECTIVE = "<collective>"
_GIVEN = "<given>"
_FILLS = ("fill", "full", "full_like", "new_full", "scalar_tensor", "masked_fill")
_MIN_TOLERANCE_FRAC = 1e-4
"""Devices round differently, and a teacher that follows the model adds that up over the steps."""


class _Origin(NamedTuple):
    """What the values of a storage are computed from. Sets are bits: a union must be cheap."""

    batches: int = 0
    constants: int = 0
    gather_site: str | None = None
    """Where a collective has contributed."""
    is_opaque: bool = False
    """Part of the computation outside the model was not recorded, as with a compiled loss function."""


@dataclass(slots=True)
class Reading:
    """What one micro-batch has done.

    Attributes:
        loss_site: where a backward pass has started from a loss; None without one.
        uses_batch: that loss depends on a tensor of the batch.
        uses_earlier: it depends on an earlier micro-batch.
        gather_site: where a collective ran on whose result it depends, or may do so; None without one.
        constants: what else it is computed with.
        carried: the Python numbers that are part of the batch.
        explained: those, the lengths of tensors, and the values that were read from the batch.
        gathered_values: the numbers that Python has read from the results of collectives.
        update_site: where a parameter was written; None if none was.
        fetch_site: where a ``DataLoader`` was read; None if none was.
    """

    loss_site: str | None = None
    uses_batch: bool = False
    uses_earlier: bool = False
    gather_site: str | None = None
    constants: set[Constant] = field(default_factory=set)
    carried: set[float] = field(default_factory=set)
    explained: set[float] = field(default_factory=set)
    gathered_values: list[float] = field(default_factory=list)
    update_site: str | None = None
    fetch_site: str | None = None

    @property
    def numbers(self) -> set[float]:
        """The Python numbers among the constants, and the single values that were made beforehand."""
        return {each.value for each in self.constants if each.role in (Role.INNER, Role.FACTOR)}


class _BatchTrace(OpTrace):  # type: ignore[no-untyped-call]
    """Adds the values of the tensors that were made outside the trace, when they are first used."""

    fetch_site: str | None = None
    notes_values = True
    records_backward = False
    unnoted: Collection[int] = ()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        is_backward = torch._C._current_graph_task_id() != -1
        if self._is_stopped or (is_backward and not self.records_backward):
            return func(*args, **(kwargs or {}))
        if is_fetching():
            self.fetch_site = self.fetch_site or script_site()
        elif not (is_backward or getattr(func, "is_view", False)):
            self.note_values(args)
        return super().__torch_dispatch__(func, types, args, kwargs)

    def note_values(self, args: Iterable[Any]) -> None:
        for each in tensors_in([*args]) if self.notes_values else ():
            if each.requires_grad or not is_readable(each):
                continue
            storage = each.untyped_storage()
            if storage._cdata in self._storages or storage._cdata in self.unnoted:
                continue
            numel = storage.nbytes() // each.element_size()
            if numel == 1:
                constant = Constant(Role.FACTOR, _GIVEN, float(each.item()))
            else:  # the whole table, of which batches may use different parts
                found = fingerprint(each.as_strided((numel,), (1,), 0))
                tolerance = max(4 * found.eps, _MIN_TOLERANCE_FRAC if found.eps else 1e-12) * found.norm
                constant = Constant(Role.TENSOR, f"tensor of {numel}", float(found.values[0]), tolerance)
            if math.isfinite(constant.value):
                self.mark(_GIVEN, each, constant=constant._replace(site=script_site()))


class BatchFlow:
    """The trace of some micro-batches of one thread.

    Args:
        is_late: it begins in the middle of a micro-batch, so what it has not recorded came before any collective.
        notes_values: the tensors that were made beforehand are read, which waits for the device.

    Attributes:
        prior_numbers: the numbers that were used before the first collective, and therefore cannot come from one.
    """

    def __init__(self, *, is_late: bool = False, notes_values: bool = True) -> None:
        self.prior_numbers: set[float] = set()
        self._ops: list[Op] = []
        self._is_late = is_late
        self._trace = _BatchTrace()
        self._trace.notes_values = notes_values and not is_late
        self._trace.stop()
        self._origins: dict[int, _Origin] = {}
        self._makers: dict[int, str] = {}
        """The operator that has last written each storage."""
        self._constants: list[Constant] = []
        self._bits: dict[Constant, int] = {}
        self._given: dict[int, int] = {}
        """The bit of each storage that has a fingerprint."""
        self._carried: set[float] = set()
        self._bit = 0
        """That of the current micro-batch."""
        self._gather_site: str | None = None

    def begin(self, batch: object, *, own: Collection[int] = (), is_last: bool = True) -> None:
        """Start to record a micro-batch.

        Args:
            batch: what the script gets.
            own: storages that are no constants: trained parameters, and the statistics of BatchNorm.
            is_last: it ends its step. `take_ops` includes the backward pass of any other.
        """
        self._bit = 2 * self._bit or 1
        self._carried = set(numbers_in(batch))
        self._trace.fetch_site = None
        self._trace.unnoted = own
        self._trace.records_backward = not is_last
        self._trace.mark(BATCH, batch)
        self._trace.resume()

    def note_collective(self, outputs: list[torch.Tensor]) -> None:
        """Record the result of a collective."""
        self._trace.mark(_COLLECTIVE, outputs, site=script_site())

    def note_model(self, inputs: object, outputs: object) -> None:
        """Record a forward pass as one operator, because a compiled model shows none of its own."""
        with untraced():
            self._trace.note_values(tensors_in(inputs))
        self._trace.mark(MODEL, outputs, inputs=self._trace.describe([*tensors_in(inputs)]), site=script_site())

    def note_loss(self, losses: object) -> None:
        """Record where a backward pass starts."""
        self._trace.mark(LOSS, losses, site=script_site())

    def is_alive(self, storage: int) -> bool:
        """Return whether a storage of the trace still exists."""
        return not self._trace.expiry_of(storage)()

    def take_ops(self) -> list[Op]:
        """Return the records that `read` has followed last, and forget them: some keep a tensor alive."""
        ops = self._ops
        self._ops = []
        return ops

    def take_overhead_s(self) -> float:
        """Return the time that recording has taken since the last call."""
        overhead_s = self._trace.overhead_s
        self._trace.overhead_s = 0.0
        return overhead_s

    def read(self) -> Reading:
        """Stop recording, and return what has happened since `begin`."""
        self._trace.stop()
        reading = Reading(fetch_site=self._trace.fetch_site, carried=self._carried, explained=set(self._carried))
        self._ops = self._trace.take()
        losses = [index for index, op in enumerate(self._ops) if op.name == LOSS]
        # The update follows a step's last loss, and its numbers, such as the learning rate, are in no micro-batch.
        update = losses[-1] if losses and not self._trace.records_backward else len(self._ops)
        for index, op in enumerate(self._ops):
            if op.is_backward:
                continue
            for view in op.outputs:
                reading.explained.update(view.shape, [math.prod(view.shape)])
            if op.name == BATCH:
                self._origins |= {view.storage: _Origin(self._bit) for view in op.outputs}
            elif op.name == LOSS:
                self._read_loss(op, reading)
            else:
                self._follow(op, reading, has_constants=index < update)
        if not self._trace.is_complete and reading.gather_site is None:
            reading.gather_site = self._gather_site
        return reading

    def _follow(self, op: Op, reading: Reading, *, has_constants: bool) -> None:
        inputs = list(views_in(op.args.values()))
        origin = self._join(inputs)
        if op.name == "_local_scalar_dense" and type(op.value) in (int, float):
            if origin.gather_site is not None:
                reading.gathered_values.append(op.value)
            elif origin.batches == self._bit:
                reading.explained.add(op.value)
        origin = origin if has_constants else origin._replace(constants=0)
        for constant in self._constants_of(op, inputs) if has_constants else ():
            origin = origin._replace(constants=origin.constants | self._bit_of(constant))
            if constant.role is Role.TENSOR:
                self._given[op.outputs[0].storage] = self._bit_of(constant)
            elif constant.role is not Role.OPERATOR and self._gather_site is None:
                self.prior_numbers.add(constant.value)
        if op.name == _COLLECTIVE:
            self._gather_site = op.args["site"]
            origin = origin._replace(gather_site=self._gather_site)
        if op.name == MODEL:  # its inputs are known
            origin = _union([origin, self._join(op.outputs)._replace(is_opaque=False)])
            self._origins |= {view.storage: origin for view in op.outputs if view.requires_grad}
            for view in op.outputs:
                self._forget(view.storage)
            return
        if not op.is_collective and reading.update_site is None and any(view.is_parameter for view in op.written):
            reading.update_site = op.site
        for view in produced(op):
            self._makers[view.storage] = op.name
            self._origins[view.storage] = _union([origin, self._origins.get(view.storage, _Origin())])

    def _constants_of(self, op: Op, inputs: list[View]) -> Iterator[Constant]:
        if op.name == _GIVEN:
            yield op.args["constant"]
            return
        if not (op.is_pointwise or op.name.startswith("<")):
            yield Constant(Role.OPERATOR, op.name)
        values = [op.value] if op.name == "lift_fresh" else []
        if op.is_pointwise or op.name in _FILLS:
            values = list(op.args.values())
        is_reduced = op.node >= 0 and all(not view.shape for view in op.outputs)
        place = " ".join([op.name, *(self._makers.get(view.storage, "") for view in inputs[:1])])
        for value in values:
            if type(value) in (int, float) and math.isfinite(value):
                yield Constant(Role.FACTOR if is_reduced else Role.INNER, place, float(value), site=op.site)

    def _bit_of(self, constant: Constant) -> int:
        key = constant._replace(site="")
        if key not in self._bits:
            self._bits[key] = 1 << len(self._constants)
            self._constants.append(constant)
        return self._bits[key]

    def _forget(self, storage: int) -> None:
        """Compiled code allocates its results unseen, so they look like tensors that were made beforehand."""
        if bit := self._given.pop(storage, 0):
            self._constants[bit.bit_length() - 1] = Constant(Role.OPERATOR, MODEL)

    def _join(self, views: Iterable[View]) -> _Origin:
        return _union(
            [
                self._origins.get(view.storage) or _Origin(is_opaque=view.requires_grad and not view.is_parameter)
                for view in views
            ]
        )

    def _read_loss(self, op: Op, reading: Reading) -> None:
        origin = self._join(op.outputs)
        for storage in [each for each in self._given if not self.is_alive(each)]:
            self._forget(storage)
        reading.loss_site = op.args["site"]
        reading.uses_batch |= bool(origin.batches & self._bit) or origin.is_opaque
        reading.uses_earlier |= bool(origin.batches & ~self._bit)
        if origin.gather_site is not None:
            reading.gather_site = origin.gather_site
        elif origin.is_opaque and not self._is_late and self._gather_site is not None:
            reading.gather_site = self._gather_site
        reading.constants.update(each for index, each in enumerate(self._constants) if origin.constants >> index & 1)


def produced(op: Op) -> list[View]:
    """Return the tensors that an operator makes or writes. cuDNN's RNNs also return their weights, unchanged."""
    if op.name == "lift_fresh":  # its argument is the new literal
        return op.outputs
    read = {view.storage for view in views_in(op.args.values())}
    return [*op.written, *(view for view in op.outputs if view.storage not in read)]


def _union(origins: list[_Origin]) -> _Origin:
    batches = 0
    constants = 0
    for each in origins:
        batches |= each.batches
        constants |= each.constants
    gather_site = next((each.gather_site for each in origins if each.gather_site is not None), None)
    return _Origin(batches, constants, gather_site, any(each.is_opaque for each in origins))
