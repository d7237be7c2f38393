"""Tells whether the script has written to a gradient, without keeping a copy of it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch.utils.weak import TensorWeakRef

from hpcps.torch.gradient.discarded import is_discarded
from hpcps.torch.gradient.exposed import readable

__all__ = ["GradientRecord", "Version", "held_gradients"]


def held_gradients(params: Sequence[torch.Tensor], indices: Iterable[int]) -> dict[int, torch.Tensor]:
    """Return the readable gradients of the parameters with these indices, except missing and discarded ones."""
    gradients = {index: params[index].grad for index in indices}
    return {index: readable(each) for index, each in gradients.items() if not (each is None or is_discarded(each))}


class GradientRecord:
    """A gradient as it was at one moment, such as after a step. Its norm also shows writes through ``.data``."""

    def __init__(self, gradient: torch.Tensor) -> None:
        self._version = Version(gradient)
        self._clipped_version = _version_of(gradient)
        self._norm = _two_norm(gradient)
        self._sum = _values_of(gradient).sum()

    @property
    def is_zero(self) -> bool:
        """Whether all its elements were 0."""
        return not self._norm

    def allow_clip(self, gradient: torch.Tensor) -> None:
        """Count the next write only if it changes a value: one worker may clip to an infinite norm for a log line."""
        self._clipped_version = _version_of(gradient) + 1

    def has_new_version(self, gradient: torch.Tensor) -> bool:
        """Whether torch has counted a write other than by clipping. It counts none through ``.data``."""
        return _version_of(gradient) > self._clipped_version

    def has_new_values(self, gradient: torch.Tensor) -> bool:
        """Whether the norm or the sum of the elements has changed."""
        return not ((_two_norm(gradient) == self._norm) & (_values_of(gradient).sum() == self._sum))

    def is_written(self, gradient: torch.Tensor) -> bool:
        """Whether the script has written to that gradient since."""
        return self.has_new_version(gradient) or self.has_new_values(gradient)

    def matches(self, gradient: torch.Tensor) -> bool:
        """Whether this is that gradient, unchanged."""
        is_same = not self._version.count_writes(gradient)
        return is_same and bool(self._norm.isfinite() and _two_norm(gradient) == self._norm)


class Version:
    """Which tensor a gradient was at one moment, and how many writes torch had counted. It reads no values."""

    def __init__(self, gradient: torch.Tensor) -> None:
        self._tensor = TensorWeakRef(gradient)
        self._version = _version_of(gradient)

    def count_writes(self, gradient: torch.Tensor) -> int:
        """Return how many writes torch has counted since. Another tensor counts as one."""
        return _version_of(gradient) - self._version if gradient is self._tensor() else 1


def _version_of(gradient: torch.Tensor) -> int:
    return 0 if gradient.is_inference() else gradient._version


def _values_of(gradient: torch.Tensor) -> torch.Tensor:
    return gradient._values() if gradient.is_sparse else gradient.detach()


def _two_norm(gradient: torch.Tensor) -> torch.Tensor:
    norm: torch.Tensor = torch.linalg.vector_norm(_values_of(gradient))
    return norm
