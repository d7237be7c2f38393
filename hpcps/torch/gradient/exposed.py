"""What the script can see of a gradient, and a saved gradient that it has not applied yet.

A worker whose script skips a batch cannot know whether the other members skip it too, so it joins their reduction with
an empty gradient. A loop that the script leaves early ends the group's step too. Both would discard the gradient of the
step's earlier batches, which one process keeps, so it is saved before and restored after.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import torch

__all__ = ["Exposed", "SavedGradient"]


class Exposed:
    """What the script can see of the gradient in progress."""

    __slots__ = ("closed", "is_restored", "kept", "tensors")

    def __init__(self) -> None:
        self.tensors: dict[int, torch.Tensor] = {}
        """By parameter index, the tensor that was in ``p.grad`` when control last returned to the script."""
        self.kept: set[int] = set()
        """Parameters whose last group gradient the script had not cleared when this gradient began."""
        self.closed: set[int] = set()
        """Kept parameters that this gradient must not add to: the old and the new part need different weights."""
        self.is_restored = False
        """The gradient is a restored `SavedGradient`."""

    def find_uncleared(self, params: Sequence[torch.Tensor]) -> dict[int, torch.Tensor]:
        """Return the ``tensors`` that are still the ``grad`` of their parameters."""
        return {index: grad for index, grad in self.tensors.items() if params[index].grad is grad}


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedGradient:
    """The parts of an unapplied gradient.

    Args:
        tensors: copies of ``p.grad``, by parameter index.
        weight: its weight among the gradients of all groups.
        features: for each feature, the function that restores its part.
    """

    tensors: Mapping[int, torch.Tensor] = field(default_factory=dict)
    weight: float = 0.0
    features: Sequence[Callable[[], None]] = ()

    def restore_features(self) -> None:
        """Restore the parts that features hold outside ``p.grad``."""
        for restore in self.features:
            restore()
