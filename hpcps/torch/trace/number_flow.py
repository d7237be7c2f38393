"""Follows Python numbers through a trace of operators to the loss.

A trace does not show what Python has computed a number from. One that differs between workers although their batches
are equal, or that changes with the batch size, shows it indirectly (``torch/loss/python_numbers.py``).
"""

from __future__ import annotations

import math
from collections import defaultdict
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
        batches: the batches in which each number was used, as `follow` has numbered them.
    """

    def __init__(self) -> None:
        self.sites: dict[Number, str] = {}
        self.batches: defaultdict[Number, set[int]] = defaultdict(set)
        self._by_storage: dict[int, frozenset[Number]] = {}
        self._whole: dict[int, set[Number]] = {}
        """Whole numbers in tensors of their own, which count once they scale real values."""

    def follow(self, op: Op, *, batch: int, is_visible: bool, takes_whole: bool) -> None:
        """Pass an operator's numbers, and those of its operands, on to its results.

        Local counts are expected in a collective, in the statistics of BatchNorm, and among the constants of a term,
        whose node ``is_visible``. Of these only a multiplier is followed. Arithmetic on integers mostly concerns
        indices and padded lengths, and its numbers are left out unless it ``takes_whole``.
        """
        operands = [] if op.is_collective else list(views_in(op.args.values()))
        if "batch_norm" in op.name:
            operands = operands[:1]
        elif is_visible:
            operands = [view for view in operands if view.requires_grad]
        found = self.numbers_of(operands)
        own = {each._replace(is_visible=is_visible) for each in numbers_in(op)}
        for each in own:
            self.sites[each] = op.site
            self.batches[each].add(batch)
        whole = [self._whole[view.storage] for view in operands if view.storage in self._whole]
        if takes_whole or any(view.dtype.is_floating_point for view in op.outputs):
            own = set() if is_visible and op.name == "div" else own.union(*whole)
            found = found if own <= found else found | own
        elif op.name in ("lift_fresh", "scalar_tensor", "_to_copy") and op.outputs:
            self._whole[op.outputs[0].storage] = own.union(*whole)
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
    if op.digest and len(op.outputs[0].shape) == 1:  # a list, such as of class weights, counts as one number
        values.append(op.digest % 2**48)
    magnitudes = {abs(each) for each in values if type(each) in (int, float) and math.isfinite(each)}
    return {Number(op.place, op.ordinal, float(each)) for each in magnitudes - _LIMITS}
