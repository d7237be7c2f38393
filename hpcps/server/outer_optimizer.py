"""The servers' update from the groups' mean change: SGD with Nesterov momentum, by default the plain mean.

With local steps, groups push the change of their parameters instead of a gradient. The server treats the weighted mean
change like a negative gradient, so that momentum can carry progress from one period to the next. A window that holds
only part of the global batch counts as that fraction of a step. Momentum costs one more copy of the shard.

Source: A. Douillard et al., DiLoCo: Distributed Low-Communication Training of Language Models, 2023 (arXiv:2311.08105).
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from hpcps.comm.channel import Array
from hpcps.core.config import MergeConfig
from hpcps.core.layout import Shard

__all__ = ["OuterOptimizer"]

_NAME = "outer_momentum"
"""Checkpoints and migrations store the momentum under this name, like optimizer state."""


class OuterOptimizer:
    """The outer optimizer of one shard."""

    def __init__(self, shard: Shard, config: MergeConfig) -> None:
        self._shard = shard
        self._config = config
        self._momentum: Array | None = None

    def updated(self, values: Array, change: Array, *, step_frac: float) -> Array:
        """Return the values after the mean change of groups that have ``step_frac`` of the global batch."""
        decay = self._config.outer_momentum
        with np.errstate(all="ignore"):
            update: Array = change * step_frac
            if decay:
                if self._momentum is None:
                    self._momentum = np.zeros_like(update)
                self._momentum *= decay**step_frac
                self._momentum += update
                update += (decay * step_frac) * self._momentum
            update *= self._config.outer_lr
            update += values
        return update

    def state(self) -> dict[str, Array]:
        """Return the momentum by ``<piece>/<name>``, without a copy."""
        if self._momentum is None:
            return {}
        pieces = enumerate(self._shard.pieces)
        return {f"{index}/{_NAME}": self._momentum[each.offset : each.offset + each.numel] for index, each in pieces}

    def take_state(self, state: Mapping[str, Array]) -> dict[str, Array]:
        """Load the entries that `state` has made, if there are any, and return the others."""
        others = dict(state)
        for index, piece in enumerate(self._shard.pieces):
            saved = others.pop(f"{index}/{_NAME}", None)
            if saved is not None and self._config.outer_momentum:
                if self._momentum is None:
                    self._momentum = np.zeros(self._shard.numel, self._shard.dtype)
                self._momentum[piece.offset : piece.offset + piece.numel] = saved
        return others
