"""Learns the cost of a sample from its features, such as its length, using the timed steps of all workers.

Model: a step of worker i takes ``s_i * (c + sum_k w_k F_k)`` seconds, where F_k is the sum of feature k over the step's
samples. The weights w are common to all workers. The worker scale s_i and the fixed cost c are fitted too but
discarded, because `capacity` estimates them better. The caller times the steps and keeps the history.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from hpcps.core.config import CapacityConfig

__all__ = ["CostRow", "CostWeights", "LearnCost"]

Floats = npt.NDArray[np.float64]

ROUNDS = 12
"""Alternations between scales and weights. The two are almost independent, so three would usually suffice."""

CUT_FACTOR = 3.0
"""Steps with a residual above this multiple of the median residual are down-weighted in proportion to it."""

MIN_ERROR_FRAC = 0.005
"""Lower bound on the relative error of a fit."""

MIN_GAIN_FRAC = 0.05
"""New weights must reduce the error by this fraction plus 1 / sqrt(steps), the uncertainty of the median. This keeps
the unit of work stable.
"""

MIN_CHANGE = 0.02
"""Weight changes below this are ignored; their effect is smaller than the noise of a step."""

ROWS_PER_WEIGHT = 10
"""Minimum number of steps per fitted weight."""


TINY = 1e-9
"""Lower bound on a step's predicted work, which keeps the residual finite if its samples are predicted to be free."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CostRow:
    """One timed step.

    Args:
        features: sum of each feature over the samples of the step, 0 or more; the first is the number of samples.
        seconds: time of the step, above 0.
    """

    features: tuple[float, ...]
    seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class CostWeights:
    """The learned cost of each feature.

    Args:
        weights: cost of each feature, 0 or more; they sum to 1.
        error_frac: median relative residual of the steps.
        changed: the weights differ from the current ones.
        reason: how they were learned; empty if the current ones were kept.
    """

    weights: tuple[float, ...]
    error_frac: float
    changed: bool
    reason: str


@dataclass(frozen=True, slots=True)
class _Model:
    """Fitted weights, of which the last is the fixed cost per step, and the residual error."""

    weights: Floats
    error_frac: float


class LearnCost:
    """Fit the cost of samples.

    Non-negative least squares on relative errors alternates with a median scale per worker. Outliers (stalls) are
    down-weighted.

    Source: C. L. Lawson, R. J. Hanson, Solving Least Squares Problems (1974), ch. 23; outlier weights from P. J. Huber,
        Ann. Math. Stat. 35 (1964).

    Args:
        config: provides the number of steps required per worker.
    """

    def __init__(self, config: CapacityConfig) -> None:
        self._config = config

    def decide(self, rows: Sequence[Sequence[CostRow]], *, current: Sequence[float]) -> CostWeights | None:
        """Learn the weights, or keep the current ones if new ones are barely better.

        Args:
            rows: timed steps of each worker, in any order. Features are scaled to a mean of 1 over the dataset, so
                weights that sum to 1 give the mean sample a cost of 1.
            current: the weights in use.

        Returns: None if there are too few steps, or if step times do not depend on the samples.
        """
        least = min((len(each) for each in rows), default=0)
        num_rows = sum(len(each) for each in rows)
        if least < self._config.warmup_steps or num_rows < ROWS_PER_WEIGHT * (len(current) + 1):
            return None
        sums = np.array([row.features for each in rows for row in each], dtype=np.float64)
        seconds = np.array([row.seconds for each in rows for row in each], dtype=np.float64)
        worker = np.repeat(np.arange(len(rows)), [len(each) for each in rows])
        found = _fit(sums, seconds, worker)
        known = np.array(current, dtype=np.float64)
        before = _fit(sums @ known[:, None], seconds, worker)
        if found is None or before is None:
            return None
        gain = 1.0 - found.error_frac / before.error_frac
        how = f"{num_rows} steps of {len(rows)} workers, error {found.error_frac:.1%}, before {before.error_frac:.1%}"
        weights = tuple(found.weights[:-1].tolist())
        change = max(abs(new - old) for new, old in zip(weights, current, strict=True))
        need = MIN_GAIN_FRAC + 1 / math.sqrt(num_rows)
        if gain <= need or change < MIN_CHANGE:
            return CostWeights(weights=tuple(current), error_frac=before.error_frac, changed=False, reason="")
        return CostWeights(weights=weights, error_frac=found.error_frac, changed=True, reason=f"learned from {how}")


def _fit(sums: Floats, seconds: Floats, worker: npt.NDArray[np.int64]) -> _Model | None:
    """Fit weights that sum to 1 and a fixed cost per step; None if the features explain nothing."""
    columns = np.column_stack([sums, np.ones(len(seconds))])
    scale = _scales(np.maximum(sums.sum(axis=1), TINY), seconds, worker)
    row_weights = np.ones(len(seconds))
    for _ in range(ROUNDS):
        relative = columns * (scale / seconds)[:, None]
        weights = _non_negative(relative * row_weights[:, None], row_weights)
        total = float(weights[:-1].sum())
        if not total > 0:
            return None
        weights /= total
        predicted = np.maximum(columns @ weights, TINY)
        scale = _scales(predicted, seconds, worker)
        distance = np.abs(scale * predicted / seconds - 1.0)
        limit = CUT_FACTOR * max(float(np.median(distance)), MIN_ERROR_FRAC)
        row_weights = np.sqrt(np.minimum(1.0, limit / np.maximum(distance, limit)))
    error_frac = float(np.median(np.abs(seconds / (scale * predicted) - 1.0)))
    return _Model(weights, max(error_frac, MIN_ERROR_FRAC))


def _scales(predicted: Floats, seconds: Floats, worker: npt.NDArray[np.int64]) -> Floats:
    """Return the median time per unit of work of each row's worker, shape [num_rows]."""
    scales = np.empty(len(seconds))
    for index in range(int(worker.max()) + 1):
        own = worker == index
        scales[own] = np.median(seconds[own] / predicted[own])
    return scales


def _non_negative(matrix: Floats, target: Floats) -> Floats:
    """Minimize |matrix x - target| over x >= 0, exactly, with an active-set method."""
    num = matrix.shape[1]
    gram = matrix.T @ matrix
    moments = matrix.T @ target
    tolerance = 1e-10 * float(np.abs(moments).max())
    x = np.zeros(num)
    free: list[int] = []
    for _ in range(3 * num):
        slope = moments - gram @ x
        slope[free] = 0.0
        entering = int(slope.argmax())
        if slope[entering] <= tolerance:
            break
        free.append(entering)
        while free:
            solved = np.linalg.lstsq(gram[np.ix_(free, free)], moments[free], rcond=None)[0]
            if solved.min() > 0:
                x[:] = 0.0
                x[free] = solved
                break
            falling = [(x[i] / (x[i] - value), i) for i, value in zip(free, solved, strict=True) if value <= 0]
            step, leaving = min(falling)
            x[free] += step * (solved - x[free])
            x[leaving] = 0.0
            free.remove(leaving)
    return x
