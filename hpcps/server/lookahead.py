"""Staleness compensation: groups pull the values that a shard is predicted to have when their next gradient arrives.

With momentum, consecutive updates are similar, so the prediction extrapolates the last update by the recent staleness.
The master weights never include the prediction.

Source: I. Hakimi et al., Taming Momentum in a Distributed Asynchronous Environment, 2019 (arXiv:1907.11612).
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Sequence

import numpy as np

from hpcps.comm.channel import Array

__all__ = ["Lookahead", "has_momentum"]

_HISTORY = 16
_MAX_STEPS = 3.0
_MIN_MOMENTUM = 0.5
"""Below this, an update is mostly the noise of its own batch, which a prediction would amplify."""


def has_momentum(names: Sequence[str], rows: Sequence[Sequence[float]]) -> bool:
    """Return whether an optimizer uses momentum, given its option names and their values per parameter group."""
    column = next((at for at, name in enumerate(names) if name.startswith(("momentum", "betas"))), None)
    return column is not None and all(row[column] >= _MIN_MOMENTUM for row in rows)


class Lookahead:
    """The staleness predictor of one shard."""

    def __init__(self) -> None:
        self._staleness: deque[int] = deque(maxlen=_HISTORY)
        self._fracs: deque[float] = deque(maxlen=_HISTORY)

    def note_push(self, staleness: int, *, num_groups: int) -> None:
        """Record a push's staleness in versions. A single group is stale by choice and is not compensated."""
        if num_groups == 1:
            self._staleness.clear()
        else:
            self._staleness.append(staleness)

    def updates_ahead(self, step_frac: float) -> float:
        """Return by how many updates of ``step_frac`` steps each the responses should extrapolate; may be 0."""
        self._fracs.append(step_frac)
        if not self._staleness or step_frac <= 0:
            return 0.0
        return min(_MAX_STEPS, statistics.median(self._staleness) * statistics.fmean(self._fracs)) / step_frac

    @staticmethod
    def predict(before: Array, after: Array, num_updates: float) -> Array:
        """Extrapolate the update from ``before`` to ``after`` by ``num_updates``, overwriting ``before``."""
        with np.errstate(all="ignore"):
            before -= after
            before *= before.dtype.type(-num_updates)
            before += after
        return before
