"""Learns the cost of a sample from its features, such as its length, using the timed steps of all workers.

Model: a step of worker i takes ``s_i * (c + sum_k w_k F_k)`` seconds, where F_k is the sum of feature k over the step's
samples. The weights w are common to all workers. The worker scale s_i and the fixed cost c are fitted too but
discarded, because `capacity` estimates them better. Non-negative least squares on relative errors alternates with a
median scale per worker, and stalls are down-weighted.

Source: the weights of outliers are those of P. J. Huber, Ann. Math. Stat. 35 (1964).
"""

from __future__ import annotations

import math

import numpy as np

from hpcps.policy.capacity import Floats

__all__ = ["learn_weights", "non_negative_fit"]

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
TINY = 1e-9
"""Lower bound on a step's predicted work, which keeps the residual finite if its samples are predicted to be free."""


def learn_weights(sums: Floats, seconds: Floats, *, current: Floats) -> tuple[Floats, float] | None:
    """Return new weights and the median relative residual; None if they are barely better than the current ones.

    Args:
        sums: the sum of each feature over a step's samples, 0 or more, shape [features, workers, steps]. Features are
            scaled to a mean of 1 over the dataset, so weights that sum to 1 give the mean sample a cost of 1.
        seconds: the time of each step, above 0, shape [workers, steps].
        current: the weights in use.
    """
    weights, error_frac = _fit(sums, seconds)
    _, before_frac = _fit(np.tensordot(current, sums, 1)[None], seconds)
    is_better = error_frac < (1 - MIN_GAIN_FRAC - 1 / math.sqrt(seconds.size)) * before_frac
    return (weights, error_frac) if is_better and np.abs(weights - current).max() >= MIN_CHANGE else None


def _fit(sums: Floats, seconds: Floats) -> tuple[Floats, float]:
    """Fit weights that sum to 1, and a fixed cost; the error is infinite if the features explain nothing."""
    columns = np.stack([*sums, np.ones_like(seconds)], axis=-1)
    scale = np.median(seconds / np.maximum(sums.sum(axis=0), TINY), axis=1, keepdims=True)
    trust = np.ones_like(seconds)
    for _ in range(ROUNDS):
        weights = non_negative_fit(
            (columns * (trust * scale / seconds)[..., None]).reshape(seconds.size, -1), trust.ravel()
        )
        if not weights[:-1].any():
            return weights[:-1], math.inf
        weights /= weights[:-1].sum()
        ratios = seconds / np.maximum(columns @ weights, TINY)
        scale = np.median(ratios, axis=1, keepdims=True)
        distance = np.abs(scale / ratios - 1)
        error_frac = max(float(np.median(distance)), MIN_ERROR_FRAC)
        trust = 1 / np.sqrt(np.maximum(1, distance / (CUT_FACTOR * error_frac)))
    return weights[:-1], error_frac


def non_negative_fit(matrix: Floats, target: Floats) -> Floats:
    """Solve by least squares, and leave out the column with the most negative part until no part is negative."""
    scales = np.maximum(np.abs(matrix).max(axis=0), TINY)
    is_used = np.ones(matrix.shape[1], dtype=bool)
    while (parts := np.linalg.lstsq(matrix * is_used / scales, target, rcond=1e-6)[0] * is_used).min() < 0:
        is_used[parts.argmin()] = False
    return np.asarray(parts / scales)
