"""Notices a script that changes its gradient between the backward passes of a step, as by clipping after each.

Until the reduction, a worker's gradient is that of its own samples. With another split the script would clip another
sum.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
import torch

from hpcps.ddp.checks.fingerprints import Fingerprint, fingerprint, is_readable
from hpcps.torch.trace.op_trace import untraced

__all__ = ["PartialGradients"]

_NUM_PASSES = 8
"""Backward passes without a reduction that are checked by value, which waits for the device."""
_NUM_EDGE = 2
"""Gradients that are checked at either end of a model."""
_NUM_ELEMS = 4096


class _Seen(NamedTuple):
    param: weakref.ref[torch.Tensor]
    version: int
    """It shows a clipping that has not changed a value yet. A write through ``.data`` shows only in the values."""
    values: Fingerprint | None
    elements: torch.Tensor | None
    """They stay on the device."""


class PartialGradients:
    """One worker's observation.

    Args:
        is_lasting: all later passes are checked too, by the versions of the gradients, and by some of their
            elements while the work is uneven.

    Attributes:
        is_changed: the script has changed such a gradient, other than by discarding it.
    """

    def __init__(self, *, is_lasting: bool) -> None:
        self.is_changed = False
        self._is_lasting = is_lasting
        self._num_passes = 0
        self._seen: list[_Seen] = []
        self._differs: dict[torch.device, torch.Tensor] = {}

    def end_backward(self, params: Iterable[torch.Tensor], *, by_value: bool, is_uneven: bool) -> None:
        """Run at the end of a backward pass that has not reduced the gradients of these parameters."""
        self._num_passes += by_value
        by_value = by_value and self._num_passes <= _NUM_PASSES
        if not (by_value or self._is_lasting):
            return
        pairs = [(each, each.grad) for each in params if each.grad is not None]
        with untraced():
            self._seen = [
                _Seen(
                    weakref.ref(param),
                    grad._version,
                    fingerprint(grad) if by_value else None,
                    _elements(grad) if is_uneven and not by_value else None,
                )
                for ordered in (pairs, reversed(pairs))
                for param, grad in itertools.islice((pair for pair in ordered if is_readable(pair[1])), _NUM_EDGE)
            ]

    def begin_backward(self) -> None:
        """Run before any backward pass."""
        while self._seen:
            seen = self._seen.pop()
            gradient = getattr(seen.param(), "grad", None)
            if gradient is None or not is_readable(gradient):
                continue
            is_same = gradient._version == seen.version
            if seen.values is not None or not is_same:
                with untraced():
                    found = fingerprint(gradient)
                is_same &= seen.values is not None and np.array_equal(found.values, seen.values.values)
                self.is_changed |= bool(found.norm) and not is_same
            elif seen.elements is not None:
                self._compare(seen.elements, gradient)

    def end_step(self) -> bool:
        """Return whether only the elements have shown a change. Run it when the device has finished the step."""
        if not self._differs:
            return False
        with untraced():
            is_new = not self.is_changed and any(self._differs.values())
        self._differs.clear()
        self.is_changed |= is_new
        return is_new

    def _compare(self, before: torch.Tensor, gradient: torch.Tensor) -> None:
        with untraced():
            now = _elements(gradient)
            if (now.shape, now.device) == (before.shape, before.device):
                self._differs[now.device] = ((now != before).any() & now.any()) | self._differs.get(now.device, False)


def _elements(gradient: torch.Tensor) -> torch.Tensor:
    """Return a copy of some. A scaled gradient may hold NaN, which is unequal to itself."""
    return gradient.detach().reshape(-1)[:: gradient.numel() // _NUM_ELEMS | 1].nan_to_num()
