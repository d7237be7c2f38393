"""Observes whether the loss of a padded batch depends on its padding, from the batch's own backward pass.

It does not if no layer gets a gradient at a padded position, and nothing is divided by the padded length. Frozen layers
below the first trained one get no gradient at all, and are trusted to mask like the rest.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from hpcps.torch.intercept.autograd import at_end_of_backward, graph_nodes, operation
from hpcps.torch.trace.nested import tensors_in
from hpcps.torch.trace.op_trace import untraced
from hpcps.torch.trace.sample_flow import is_multiple

__all__ = ["ObservedBatch"]

logger = logging.getLogger(__name__)

_LAYERS = ("Embedding", "Mm", "Addmm")
_AVERAGES = ("Mean", "Var", "Std", "VarMean", "StdMean")
_ACROSS_POSITIONS = ("Convolution", "Rnn")
"""Layers that can read padding although their own output has no gradient there."""
_MEAN = 1
"""``_saved_reduction`` of a loss function with ``reduction="mean"``."""


class ObservedBatch:
    """What the first forward pass on a batch, and its backward passes, show.

    Attributes:
        indices: the dataset indices of its samples, as passed.
        began_s: the time of that forward pass.
        row_elems: input elements per sample.
        width: the second dimension of the inputs; 0 unless they all have one row per sample and the same length.
        divides_by_width: something is averaged over that many positions, or scaled by that number.
    """

    def __init__(self, inputs: object, indices: Sequence[Any]) -> None:
        self.indices = indices
        self.began_s = time.monotonic()
        self.row_elems = sum(each.numel() for each in tensors_in(inputs) if each.dim()) / max(1, len(indices))
        self.width = _width(inputs, len(indices))
        self.divides_by_width = False
        self._peaks: torch.Tensor | None = None
        """The largest gradient at each position of any layer, shape [samples, width]."""
        self._is_opaque = False
        self._hooks: list[RemovableHandle] = []

    def add_forward(self, inputs: object) -> None:
        """Record a further forward pass on the batch."""
        self._is_opaque |= _width(inputs, len(self.indices)) != self.width

    def watch(self, losses: Sequence[torch.Tensor]) -> None:
        """Run before a backward pass, outside any trace."""
        if self.width:
            with self._doubting():
                self._watch(losses)

    def extents(self) -> list[int] | None:
        """Return how many positions of each sample reach the loss; None if the gradients do not show it."""
        if self._peaks is None or self._is_opaque or not (self._peaks.any() and self._peaks.isfinite().all()):
            return None
        positions = torch.arange(1, self.width + 1, device=self._peaks.device)
        return ((self._peaks > 0) * positions).amax(1).tolist()

    def _watch(self, losses: Sequence[torch.Tensor]) -> None:
        names = set()
        watched = set()
        for node in graph_nodes(loss.grad_fn for loss in losses):
            name = operation(node)
            names.add(name)
            self.divides_by_width |= self._uses_width(node, name)
            # Reentrant checkpointing hides the layers, but has the frozen embeddings as a leaf.
            is_input = name == "AccumulateGrad" and not isinstance(node.variable, torch.nn.Parameter)
            if (name in _LAYERS or is_input) and self._has_positions(tuple(node._input_metadata[0].shape)):
                self._hooks.append(node.register_prehook(self._on_gradient))
                watched.add(name)
        self._is_opaque |= "Embedding" not in watched and any(
            part in name for name in names for part in _ACROSS_POSITIONS
        )

    @contextmanager
    def _doubting(self) -> Iterator[None]:
        """Keep the script running if its graph has something unforeseen, such as a nested tensor."""
        try:
            yield
        except Exception:
            logger.debug("the analysis of the padding has failed", exc_info=True)
            self._is_opaque = True

    def _has_positions(self, shape: tuple[int, ...]) -> bool:
        size = len(self.indices)
        return any(shape[:-1] in ((size, each), (size * each,)) for each in self._widths)

    @property
    def _widths(self) -> tuple[int, int]:
        return self.width, self.width - 1  # a language model drops the last position

    def _on_gradient(self, gradients: Sequence[torch.Tensor | None]) -> None:
        if gradients[0] is None:
            return
        with untraced(), torch.no_grad(), self._doubting():
            if self._hooks:  # a leaf may outlive the batch
                at_end_of_backward(partial(_remove, self._hooks))
                self._hooks = []
            peaks = gradients[0].abs().amax(-1).float().reshape(len(self.indices), -1)
            peaks = torch.nn.functional.pad(peaks, (0, self.width - peaks.size(1)))
            self._peaks = peaks if self._peaks is None else torch.maximum(self._peaks, peaks.to(self._peaks.device))

    def _uses_width(self, node: Any, name: str) -> bool:
        if name in ("Mul", "Div"):
            return any(is_multiple(number, each) for number in _numbers(node) for each in self._widths)
        is_mean_loss = getattr(node, "_saved_reduction", None) == _MEAN and not name.startswith("NllLoss")
        if not (is_mean_loss or name in _AVERAGES or "AvgPool" in name):
            return False
        source, output = next(edge for edge in node.next_functions if edge[0] is not None)
        count = math.prod(source._input_metadata[output].shape) // max(1, math.prod(node._input_metadata[0].shape))
        return any(not count % each for each in self._widths)


def _remove(hooks: Sequence[RemovableHandle]) -> None:
    for hook in hooks:
        hook.remove()


def _width(inputs: object, size: int) -> int:
    shapes = [each.shape for each in tensors_in(inputs) if each.dim() > 1 and each.shape[1:] != (1,)]
    widths = {shape[1] if shape[0] == size else 0 for shape in shapes}
    return widths.pop() if len(widths) == 1 and min(widths) > 2 else 0


def _numbers(node: Any) -> Iterator[float]:
    """Yield the magnitudes of a node's scalar constants. Unpacking one through a hook might recompute or free it."""
    for name in ("self", "other"):
        if getattr(getattr(node, f"_raw_saved_{name}", None), "unpack_hook", None) is not None:
            continue
        value = getattr(node, f"_saved_{name}", None)
        if value is None or (torch.is_tensor(value) and (value.requires_grad or value.numel() != 1)):
            continue
        if number := float(abs(value)):
            yield number
