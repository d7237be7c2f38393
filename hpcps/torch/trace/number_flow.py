"""Follows Python numbers through a trace of operators to the loss.

A trace does not show what Python has computed a number from. One that differs between workers although their batches
are even, or that changes with the batch size, shows it indirectly (``torch/loss/numbers.py``).
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple

import torch

from hpcps.torch.trace.op_trace import Op, View, views_in

__all__ = ["Number", "NumberFlow", "numbers_in"]

_LIMITS = frozenset(torch.finfo(each).max for each in (torch.float16, torch.bfloat16, torch.float32, torch.float64))
"""Masks are filled with these, in the batches that have padding."""


class Number(NamedTuple):
    """A Python number where an operator has used it; `Op` describes its place and ordinal.

    Args:
        value: its magnitude.
        is_visible: it multiplies a term of the loss, and the workers compare it in every step.
    """

    place: int
    ordinal: int
    value: float
    is_visible: bool = False


_NONE: frozenset[Number] = frozenset()


class NumberFlow:
    """The numbers that have entered each storage of one trace.

    Attributes:
        sites: the script's line that has used each number.
    """

    def __init__(self) -> None:
        self.sites: dict[Number, str] = {}
        self._by_storage: dict[int, frozenset[Number]] = {}

    def follow(self, op: Op, *, is_visible: bool) -> None:
        """Pass an operator's numbers, and those of its operands, on to its results.

        Local counts are expected in a collective, in the statistics of BatchNorm, and among the constants of a term,
        whose node ``is_visible``. Of these only a multiplier is followed.
        """
        operands = [] if op.is_collective else list(views_in(op.args.values()))
        if "batch_norm" in op.name:
            operands = operands[:1]
        elif is_visible:
            operands = [view for view in operands if view.requires_grad]
        found = self.numbers_of(operands)
        takes_own = not (is_visible and op.name == "div")
        is_real = any(view.dtype.is_floating_point for view in op.outputs)  # whole numbers are often padded lengths
        if takes_own and is_real:
            own = {each._replace(is_visible=is_visible) for each in numbers_in(op)}
            self.sites |= dict.fromkeys(own, op.site)
            found = found if own <= found else found | own
        for view in op.outputs:
            if not view.is_parameter:
                self._by_storage[view.storage] = found

    def numbers_of(self, views: Iterable[View]) -> frozenset[Number]:
        """Return the numbers that some tensors depend on."""
        found = _NONE
        for view in views:
            own = self._by_storage.get(view.storage, _NONE)
            found = own if found is own or found <= own else found | own
        return found


def numbers_in(op: Op) -> set[Number]:
    """Return the Python numbers that an operator has put into its result."""
    if not op.place:
        return set()
    values = [each for name, each in (*op.args.items(), ("", op.value)) if (name, each) != ("alpha", 1)]
    magnitudes = {abs(each) for each in values if type(each) in (int, float) and math.isfinite(each)}
    return {Number(op.place, op.ordinal, float(each)) for each in magnitudes - _LIMITS}
