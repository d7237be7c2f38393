"""Notices a script that changes its gradient between the backward passes of a step, as by clipping after each.

Until the reduction, a worker's gradient is that of its own samples. With another cut the script would clip another sum.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
import torch

from hpcps.ddp.fingerprints import Fingerprint, fingerprint, is_readable
from hpcps.torch.trace.op_trace import untraced

__all__ = ["PartialGradients"]

_NUM_PASSES = 8
"""Backward passes without a reduction that are checked; each check waits for the device."""
_NUM_EDGE = 2
"""Gradients that are checked at either end of a model."""


class _Seen(NamedTuple):
    param: weakref.ref[torch.Tensor]
    version: int
    """It shows a clipping that has not changed a value yet. A write through ``.data`` shows only in the values."""
    values: Fingerprint


class PartialGradients:
    """One worker's observation.

    Attributes:
        is_changed: the script has changed such a gradient, other than by discarding it.
    """

    def __init__(self) -> None:
        self.is_changed = False
        self._num_passes = 0
        self._seen: list[_Seen] = []

    def end_backward(self, params: Iterable[torch.Tensor]) -> None:
        """Run at the end of a backward pass that has not reduced the gradients of these parameters."""
        self._num_passes += 1
        if self._num_passes > _NUM_PASSES:
            return
        with untraced():
            pairs = [(each, each.grad) for each in params if each.grad is not None and is_readable(each.grad)]
            edges = pairs[:_NUM_EDGE] + pairs[_NUM_EDGE:][-_NUM_EDGE:]
            self._seen = [_Seen(weakref.ref(param), grad._version, fingerprint(grad)) for param, grad in edges]

    def begin_backward(self) -> None:
        """Run before any backward pass."""
        while self._seen:
            seen = self._seen.pop()
            gradient = getattr(seen.param(), "grad", None)
            if gradient is not None and is_readable(gradient):
                with untraced():
                    found = fingerprint(gradient)
                is_same = gradient._version == seen.version and np.array_equal(found.values, seen.values.values)
                self.is_changed |= bool(found.norm) and not is_same
