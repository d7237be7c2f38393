"""Reads and scales the plain tensors in ``p.grad``."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

import numpy as np
import torch

from hpcps.engine.device.arrays import read_together
from hpcps.engine.gradient.sharded import ShardedGradient

__all__ = ["Fingerprint", "has_gradient", "has_values", "is_finite", "scale_"]


def has_gradient(param: torch.Tensor) -> bool:
    """Whether ``p.grad`` holds values. That of a table's weight has no elements."""
    return param.grad is not None and param.numel() > 0 and not isinstance(param.grad, ShardedGradient)


def has_values(params: Iterable[torch.Tensor]) -> bool:
    """Whether any of their gradients is not zero."""
    return any(bool(_elements(gradient).any()) for gradient in _gradients(params).values())


def is_finite(params: Iterable[torch.Tensor]) -> bool:
    """Whether all their gradients are finite."""
    return all(read_together([_elements(gradient).isfinite().all() for gradient in _gradients(params).values()]))


def scale_(params: Iterable[torch.Tensor], factor: float) -> None:
    """Multiply their gradients. A factor of 0 removes even NaN."""
    if math.isclose(factor, 1.0, rel_tol=1e-14):
        return
    with torch.no_grad():
        for gradient in {id(each): each for each in _gradients(params).values()}.values():  # two may share one
            if factor:
                gradient.mul_(factor)
            else:
                gradient.zero_()


class Fingerprint:
    """The gradients of ``params`` when the script gets control.

    No version counter sees a write through ``grad.data``, so it also has the norms of the ``probes``. They stay on
    their device until they are needed.
    """

    def __init__(self, params: Sequence[torch.Tensor], probes: Iterable[torch.Tensor] = ()) -> None:
        self._params = params
        self._versions = _versions(params)
        self._norms = _norms(probes)

    @property
    def is_written(self) -> bool:
        """Whether torch has seen the script write to a gradient, replace it or remove it."""
        return _versions(self._params) != self._versions

    def is_zeroed(self, *, may_wait: bool) -> bool:
        """Whether the script has zeroed all gradients. One that was computed as zero is not zeroed."""
        may_differ = self.is_written or any(norm for norm in self._norms.values() if may_wait or norm.is_cpu)
        return may_differ and not has_values(self._params)

    def is_changed(self) -> bool:
        """Whether a gradient has other values. All ``params`` must be probes."""
        now = _norms(self._params)
        before = [self._norms.get(key, torch.zeros_like(norm)) for key, norm in now.items()]
        return not np.array_equal(read_together(list(now.values())), read_together(before), equal_nan=True)


def _gradients(params: Iterable[torch.Tensor]) -> dict[int, torch.Tensor]:
    return {id(param): param.grad for param in params if param.grad is not None and has_gradient(param)}


def _elements(gradient: torch.Tensor) -> torch.Tensor:
    return gradient._values() if gradient.is_sparse else gradient


def _versions(params: Iterable[torch.Tensor]) -> list[tuple[int, int]]:
    return [(id(gradient), gradient._version) for gradient in _gradients(params).values()]


def _norms(params: Iterable[torch.Tensor]) -> dict[int, torch.Tensor]:
    if not (gradients := _gradients(params)):
        return {}
    with torch.no_grad():
        norms = torch._foreach_norm(list(map(_elements, gradients.values())))
    return dict(zip(gradients, norms, strict=True))
