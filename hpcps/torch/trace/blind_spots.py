"""Finds the places at which the samples of a batch leave a trace, so that the user can be told. It decides nothing.

A trace cannot show what Python does with a value. A read therefore counts by what is read, and when:

    the batch's data, before backward                                   a blind spot
    a truth value or an array from the model, before the loss is done   a blind spot
    a comparison, other than a test for NaN or infinity, at any time    a blind spot
    anything else, such as a loss or an accuracy                        only once the workers' losses differ
"""

from __future__ import annotations

import enum
import math
from collections.abc import Sequence

import torch

from hpcps.torch.trace.loss_trace import EXPORTED
from hpcps.torch.trace.op_trace import Op, View
from hpcps.torch.trace.sample_labels import Cause, Kind, Operand, may_be_sequence

__all__ = ["BlindSpot", "BlindSpots"]

_COPIES = ("_to_copy", "clone", "copy", "cat", "stack", "index", "index_select", "index_put", "index_copy")
_COMPARISONS = ("gt", "ge", "lt", "le", "eq", "ne")
_EXTREMES = ("min", "max", "aminmax")
"""torch reads them itself on a CPU, as in ``one_hot``."""


class BlindSpot(enum.Enum):
    """What could not be verified, with a place for the script's file and line."""

    READ = "that the loss does not depend on the value that Python reads from the local batch at {}, as by a branch"
    ARRAY = "that each sample is treated alone in the data that tolist() or numpy() reads at {}"
    OBJECTS = "that the loss does not depend on the Python objects that are gathered at {}"
    NUMBER = "that the number at {}, which differs between workers, does not come from the local batch"
    LAYER = "that the model treats each sample alone at {}, where hpcps loses track of them"
    HIDDEN = "that each sample is treated alone by {}"
    KEPT = "that the inputs which the script keeps (from {}) do not enter other batches, as from a replay buffer"
    GATHER = "that no later loss uses the rows that were gathered from resized batches at {}"


class BlindSpots:
    """Those of one trace.

    Attributes:
        found: each with the script's line.
        read_sites: every line that has read a value of the local batch.
        inputs: the storages with a model's first input or a copy of it, each with the script's line.
    """

    def __init__(self) -> None:
        self.found: dict[tuple[BlindSpot, str], None] = {}
        self.read_sites: dict[str, None] = {}
        self.inputs: dict[int, str] = {}
        self._results: set[int] = set()
        """Storages that are computed by a model, or from a batch whose backward pass is over."""
        self._of_batch: set[int] = set()
        self._extremes: set[int] = set()
        self._comparisons: set[int] = set()
        self._originals: dict[int, int] = {}
        self._pending: list[tuple[BlindSpot, str]] = []

    def add(self, spot: BlindSpot, site: str) -> None:
        """Record one."""
        self.found[spot, site] = None

    def begin_forward(self, rows: Sequence[View], *, site: str, is_new: bool) -> None:
        """Run before a forward pass, with those of its inputs that have rows."""
        self._of_batch.update(view.storage for view in rows)
        if is_new:
            self._pending.clear()
            for view in rows[:1]:
                self.inputs[view.storage] = site
                self.inputs[self._originals.get(view.storage, view.storage)] = site

    def begin_backward(self) -> None:
        """Run before a backward pass."""
        self._results |= self._of_batch
        self._of_batch.clear()
        self._pending.clear()

    def follow(self, op: Op, operands: Sequence[Operand], *, is_in_loss: bool, is_factor: bool) -> None:
        """Follow an operator, which may be a differentiable part of a loss, or just a factor of the reduced one."""
        if op.is_collective and "gather" in op.name and any(each.view.dtype is torch.uint8 for each in operands):
            self.add(BlindSpot.OBJECTS, op.site)
        if is_in_loss and any(view.dtype is not torch.bool for view in op.outputs):
            self.found |= {each: None for each in self._pending if each[0] is BlindSpot.READ or not is_factor}
            if any(_is_part_of_batch(each) or may_be_sequence(op, each) for each in operands):
                self.add(BlindSpot.LAYER, op.site)
        local = [each.view for each in operands if each.label.kind is not Kind.SHARED]
        outputs = [view.storage for view in op.outputs]
        self._of_batch.update(outputs, (view.storage for view in local))
        if op.node >= 0 or any(map(self._is_result, local)):
            self._results.update(outputs)
        if _compares(op) or any(view.storage in self._comparisons for view in local):
            self._comparisons.update(view.storage for view in op.outputs if view.dtype is torch.bool)
        if op.name in _EXTREMES:
            self._extremes.update(outputs)
        if op.name in _COPIES and op.node < 0 and any(each.view.storage in self.inputs for each in operands):
            self.inputs |= dict.fromkeys(outputs, op.site)
        if op.name == "_to_copy" and local and outputs:
            self._originals[outputs[0]] = local[0].storage

    def note_read(self, op: Op, view: View) -> None:
        """Record that Python has read a tensor of the local batch."""
        self.read_sites[op.site] = None
        is_array = op.name == EXPORTED and bool(view.shape)
        spot = BlindSpot.ARRAY if is_array else BlindSpot.READ
        if not is_array and view.storage in self._extremes:
            return
        if not self._is_result(view) or (view.storage in self._comparisons and not is_array):
            self.add(spot, op.site)
        elif is_array or view.dtype is torch.bool:
            self._pending.append((spot, op.site))

    def _is_result(self, view: View) -> bool:
        return view.requires_grad or view.storage in self._results


def _compares(op: Op) -> bool:
    """``isfinite`` compares a tensor with itself and with infinity."""
    return op.name in _COMPARISONS and op.args.get("other") not in (op.args.get("self"), math.inf)


def _is_part_of_batch(operand: Operand) -> bool:
    """Whether it is a view of some of the rows, as in an unfused RNN with a wrong ``batch_first``."""
    return operand.label.cause is Cause.UNTRACKED and not operand.label.site and operand.view.requires_grad
