"""Notices that the ranks of a DDP script divide one update among them, as ZeRO and the distributed Muon do.

With local steps, each parameter would then be trained on one group's samples only. The sign is that the ranks exchange
as much as a weight matrix, inside the optimizer's step or before the script writes to its parameters in every step.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from hpcps.torch.intercept.sites import script_site
from hpcps.torch.intercept.wait_patches import num_collectives
from hpcps.torch.model.write_watch import WriteWatch
from hpcps.torch.nested import tensors_in

__all__ = ["DividedUpdates"]

_ROUTINE_STEPS = 3
"""Weights that arrive in fewer consecutive steps are an assignment, such as a rollback that one rank broadcasts."""


class DividedUpdates:
    """Watches one rank from each reduction to the next forward pass, given the model's parameters and process group.

    Attributes:
        site: where the ranks exchange the parts of their update; None if they do not.
    """

    def __init__(self, params: Sequence[torch.Tensor], group: Any) -> None:
        self.site: str | None = None
        self._params = params
        self._group = group
        sizes = [param.numel() for param in params if param.dim() > 1] or [max(param.numel() for param in params)]
        self._least_elems = max(2, min(sizes))
        self._num_elems = 0
        self._num_expected = 0
        self._depth = 0
        self._watch: tuple[WriteWatch, str] | None = None
        self._received_at: str | None = None
        self._num_received = 0
        self._num_updates = 0
        self._has_stepped = False

    def after_reduction(self) -> None:
        """Run when a gradient has been reduced, which may be inside a step with a closure."""
        self._num_elems = 0
        self._num_expected = num_collectives(self._group)

    def on_collective(self, arguments: object) -> None:
        """Run before a collective between two steps."""
        self._num_expected = 0
        sizes = (each.numel() for each in tensors_in(arguments) if each.is_floating_point() or self._depth)
        self._num_elems += sum(size for size in sizes if size > 1)
        if self._num_elems >= self._least_elems:
            if self._depth:
                self.site = script_site()
            elif self._watch is None:
                self._watch = WriteWatch(self._params), script_site()

    def before_step(self) -> None:
        """Run before the step of an optimizer."""
        if not self._depth:
            self.settle()
            self.after_reduction()
        self._depth += 1

    def after_step(self) -> None:
        """Run after it."""
        self._depth = max(0, self._depth - 1)
        self._has_stepped = True
        if 0 < self._num_expected < num_collectives(self._group):  # from C++, so their size is unknown
            self.site = script_site()

    def settle(self) -> None:
        """Run before an optimizer or a merge writes to the parameters."""
        if self._watch is not None and self._watch[0].changed():
            self._received_at = self._watch[1]
        self._watch = None

    def begin_forward(self) -> None:
        """Run before the first forward pass after a reduction."""
        self.settle()
        if self._received_at is not None or self._has_stepped:
            self._num_updates += 1
            self._num_received = self._num_received + 1 if self._received_at is not None else 0
            if self._num_received >= min(_ROUTINE_STEPS, self._num_updates):
                self.site = self._received_at
        self._received_at = None
        self._has_stepped = False
