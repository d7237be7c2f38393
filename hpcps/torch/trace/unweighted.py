"""Follows what a backward pass without weights has computed, as by ``torch.autograd.grad``, to the parameters."""

from __future__ import annotations

from hpcps.torch.trace.op_trace import Op, views_in

__all__ = ["UnweightedGradients"]


class UnweightedGradients:
    """Those of one trace.

    Attributes:
        update: the first operator that has written one into a parameter.
        is_in_weighted: the last operator belongs to a backward pass that is weighted.
    """

    def __init__(self) -> None:
        self.update: Op | None = None
        self.is_in_weighted = False
        self._awaits_backward = False
        self._storages: set[int] = set()

    def begin_backward(self) -> None:
        """Run before a backward pass that is weighted."""
        self._awaits_backward = True

    def follow(self, op: Op) -> None:
        """Record an operator."""
        if op.is_backward and self._awaits_backward:
            self._awaits_backward = False
            self.is_in_weighted = True
        self.is_in_weighted &= op.is_backward
        sources = [view for view in views_in(op.args.values()) if view.storage in self._storages]
        if self.is_in_weighted or not (sources or op.is_backward):
            return
        self._storages.update(view.storage for view in op.outputs)
        if any(view.is_parameter for view in op.outputs):
            self.update = self.update or op
