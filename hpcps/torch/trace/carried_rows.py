"""Finds a state with one row per sample that a batch hands to the next, as in truncated backpropagation through time.

Its rows belong to the places of the local batch, so neither the batch size nor the samples' places may change.
"""

from __future__ import annotations

from collections.abc import Sequence

from hpcps.torch.trace.op_trace import Op, View
from hpcps.torch.trace.sample_labels import Operand

__all__ = ["CarriedRows"]


class CarriedRows:
    """Follows the activations of a trace, and their copies, by storage.

    Attributes:
        is_found: a differentiable operator has used those of an earlier batch.
        site: the script's line of the first such operator.
    """

    def __init__(self) -> None:
        self.is_found = False
        self.site = ""
        self._num_trained = 0
        self._num_earlier = 0
        """Backward passes before the current batch."""
        self._born: dict[int, int] = {}
        """The number of backward passes before an activation was computed."""

    def begin_batch(self) -> None:
        """Run at the first forward pass of a batch. A script may have computed a part of it since the last backward."""
        self._num_earlier = self._num_trained

    def begin_backward(self) -> None:
        """Run before a backward pass."""
        self._num_trained += 1

    def follow(self, op: Op, operands: Sequence[Operand], output: View, *, has_rows: bool) -> None:
        """Record one result of an operator."""
        sources = [each.view for each in operands if each.view.storage in self._born]
        born = min((self._born[view.storage] for view in sources), default=self._num_trained)
        if op.node >= 0:
            if born < self._num_earlier and not self.is_found:
                self.is_found = True
                self.site = op.site
            if has_rows:
                self._born[output.storage] = self._num_trained
        elif sources and (has_rows or any(view.shape == output.shape for view in sources)):
            self._born[output.storage] = born
