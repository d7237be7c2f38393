"""Notices that the update of a sharded model follows the local batch size.

Shards have no replica from which they could drift. The workers compare instead what the script has done between
backward and its optimizer's step: the learning rate, and the factor by which it has scaled the gradients.
"""

from __future__ import annotations

import math
import weakref
from typing import Any

import numpy as np
import torch

from hpcps.ddp.checks.guards import DriftGuard
from hpcps.ddp.data.loaders import Match
from hpcps.ddp.loss.weights import Floats
from hpcps.errors import DataError
from hpcps.torch.intercept.autograd import uncompiled
from hpcps.torch.intercept.optimizer_hooks import BEFORE_STEP
from hpcps.torch.sharded.model import ShardedModel
from hpcps.torch.trace.op_trace import untraced

__all__ = ["UpdateGuard"]

_FIRST_CHECKS = 8
_CHECK_INTERVAL = 64
"""The first uneven steps are all checked, and then one in so many."""
_NUM_ELEMS = 4096
_ROUNDING_FRAC = 0.02
"""Relative error of a factor that is measured on 16-bit gradients."""
_MIN_SPREAD_FRAC = 0.1
"""Batch sizes that differ by less cannot tell a factor that follows them from a constant."""


class UpdateGuard(DriftGuard):
    """Takes the place of `DriftGuard` for one sharded model, until `close`."""

    def __init__(self, model: ShardedModel) -> None:
        super().__init__()
        self._model = weakref.ref(model)
        self._num_updates = 0
        self._num_uneven_updates = 0
        self._is_uneven: bool | None = None
        """Whether the batch whose gradients await an update is uneven; None: there is none."""
        self._reduced: tuple[Match, list[torch.Tensor]] | None = None
        self._record: list[Any] = []
        self._has_own_rates = False
        BEFORE_STEP.add(self._before_update)

    def note_gradients(self, batch: Match) -> None:
        """Run when the gradients of a batch have been reduced."""
        model = self._model()
        number = self._num_uneven_updates
        is_due = (number < _FIRST_CHECKS or not number % _CHECK_INTERVAL) if batch.is_uneven else not self._num_updates
        self._is_uneven = batch.is_uneven
        self._reduced = (batch, _magnitudes(model)) if is_due and model is not None else None

    def sample(self, *, is_uneven: bool) -> list[float]:
        record = self._record
        self._record = []
        with untraced():
            return [value if math.isfinite(value) else 0.0 for value in map(float, record)]

    def check(self, values: Floats) -> None:
        size_ratios, is_uneven, rates, *factors = values.T
        if not size_ratios.all():
            return
        has_unequal_rates = not np.allclose(rates, rates[0], rtol=1e-6, atol=0)
        if not is_uneven.any():
            self._has_own_rates = has_unequal_rates
        elif has_unequal_rates and not self._has_own_rates:
            raise _error("the workers' learning rates differ since their batch sizes do")
        elif all(_follows(each, size_ratios) for each in factors[:2]):
            raise _error("the script scales the reduced gradients by the local batch size")

    def close(self) -> None:
        """Stop watching the optimizers."""
        BEFORE_STEP.remove(self._before_update)

    @uncompiled
    def _before_update(self, optimizer: torch.optim.Optimizer) -> None:
        model = self._model()
        if self._is_uneven is None or model is None or not model.is_updated_by(optimizer):
            return
        self._num_updates += 1
        self._num_uneven_updates += self._is_uneven
        self._is_uneven = None
        if self._reduced is not None:
            batch, reduced = self._reduced
            with untraced():
                rate = sum(group.get("lr") or 0.0 for group in optimizer.param_groups[:1])
                factors = [now / before for now, before in zip(_magnitudes(model), reduced, strict=False)]
            self._record = [batch.size_ratio, batch.is_uneven, rate, *factors]


def _magnitudes(model: ShardedModel) -> list[torch.Tensor]:
    """They stay on the device until the next agreement reads them."""
    with untraced():
        return [each.detach().flatten()[:_NUM_ELEMS].abs().float().sum() for each in model.gradient_shards()]


def _follows(factors: Floats, size_ratios: Floats) -> bool:
    """Whether the known factors are proportional to the batch sizes, or to their inverses."""
    size_ratios = size_ratios[factors > 0]
    factors = factors[factors > 0]
    if not len(size_ratios) or np.ptp(size_ratios) < _MIN_SPREAD_FRAC * size_ratios.max():
        return False
    return any(np.ptp(each) <= _ROUNDING_FRAC * each.max() for each in (factors * size_ratios, factors / size_ratios))


def _error(cause: str) -> DataError:
    return DataError(
        f"cannot balance the batches: {cause}, so each shard of the model gets another update; count the loader's"
        " batch_size instead of len(batch), or pass --heterogeneous off to keep equal batch sizes"
    )
