"""Staleness compensation: groups get the values that a shard is predicted to have when their next gradient arrives.

With momentum consecutive updates are alike, so the prediction continues the last update for as many steps as pushes
have lately been stale. Master weights never contain it.

Source: I. Hakimi et al., Taming Momentum in a Distributed Asynchronous Environment, 2019 (arXiv:1907.11612).
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Sequence

import numpy as np

from hpcps.comm.channel import Array

__all__ = ["Lookahead", "has_momentum"]

_KEPT = 16
_MOST_STEPS = 3.0
_LEAST_MOMENTUM = 0.5
"""Below this an update is mostly the noise of its own batch, which a prediction would multiply."""


def has_momentum(names: Sequence[str], rows: Sequence[Sequence[float]]) -> bool:
    """Whether an optimizer has, given the names of its options and their values in each parameter group."""
    column = next((at for at, name in enumerate(names) if name.startswith(("momentum", "betas"))), None)
    return column is not None and all(row[column] >= _LEAST_MOMENTUM for row in rows)


class Lookahead:
    """Of one shard."""

    def __init__(self) -> None:
        self._staleness: deque[int] = deque(maxlen=_KEPT)
        self._fracs: deque[float] = deque(maxlen=_KEPT)

    def note_push(self, staleness: int, *, num_groups: int) -> None:
        """A push is so many versions late. That of the only group is so by choice, and is not compensated."""
        if num_groups == 1:
            self._staleness.clear()
        else:
            self._staleness.append(staleness)

    def updates_ahead(self, step_frac: float) -> float:
        """By how many updates like the next one, which is worth a part of a step, replies are to be ahead; or 0."""
        self._fracs.append(step_frac)
        if not self._staleness or step_frac <= 0:
            return 0.0
        return min(_MOST_STEPS, statistics.median(self._staleness) * statistics.fmean(self._fracs)) / step_frac

    @staticmethod
    def predict(before: Array, after: Array, num_updates: float) -> Array:
        """The values so many such updates later, in the memory of ``before``."""
        with np.errstate(all="ignore"):
            before -= after
            before *= before.dtype.type(-num_updates)
            before += after
        return before
