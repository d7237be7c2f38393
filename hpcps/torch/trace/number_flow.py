"""Follows Python numbers through a trace of operators to the loss.

A trace does not show what Python has computed a number from. One that differs between workers although their batches
are even, or that changes with the batch size, shows it indirectly (``torch/loss/trial.py``).
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from hpcps.torch.trace.op_trace import Op, View, views_in

__all__ = ["NumberFlow"]

_LITERALS = ("lift_fresh", "scalar_tensor", "full", "full_like", "new_full", "fill", "masked_fill")
_NONE: frozenset[float] = frozenset()


class NumberFlow:
    """The numbers that have entered each storage of one trace."""

    def __init__(self) -> None:
        self._by_storage: dict[int, frozenset[float]] = {}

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
        if takes_own and is_real and (op.is_pointwise or op.name in _LITERALS):
            own = {abs(each) for each in (*op.args.values(), op.value) if type(each) in (int, float)}
            own = {each for each in own if each not in (0, 1) and math.isfinite(each)}
            found = found if own <= found else found | own
        for view in op.outputs:
            if not view.is_parameter:
                self._by_storage[view.storage] = found

    def numbers_of(self, views: Iterable[View]) -> frozenset[float]:
        """Return the magnitudes of the numbers, other than 0 and 1, that some tensors depend on."""
        found = _NONE
        for view in views:
            own = self._by_storage.get(view.storage, _NONE)
            found = own if found <= own else found | own
        return found
