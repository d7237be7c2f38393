"""Assigns the micro-batches of a step to workers, so that the step is short and few of them travel.

A batch is described by its *features*: 1, the elements of its tensors, and those elements times the sequence length.
A worker's time for a batch is a sum of them with coefficients that are not negative.

Each worker fits its coefficients to its recent timings (`CostFit`). `deal` starts from the batches that each worker has
drawn, and moves or swaps one batch of the busiest worker at a time while that helps. This local search leaves most
batches where they are, but may miss the optimum. All workers run it on the same numbers, in integers, so they get the
same result without a further message.
"""

from __future__ import annotations

from collections import deque

import numpy as np

from hpcps.policy.capacity import Floats, Ints
from hpcps.policy.learn_cost import non_negative_fit

__all__ = ["NUM_FEATURES", "CostFit", "Floats", "Ints", "deal", "predict"]

NUM_FEATURES = 3
"""Length of a batch's feature vector; the module docstring lists the features."""
_FORMS = ((1,), (0, 1), (0,), (1, 2), (0, 1, 2))
"""The features of each candidate model. The first ones extrapolate more safely."""
_BETTER_FRAC = 0.8
"""A later model must leave less than this much of the squared error."""
_DECAY = 0.8
"""Weight of a step's timings relative to those of the next."""
_HISTORY = 256
"""Number of recent micro-batches in a worker's fit."""
_MAX_SURPRISE = 3.0
"""A timing counts as at most this multiple of its prediction, so one stall does not starve a worker."""
_TICKS = 1e9
"""Integer time units in the longest batch. Sums of integers are the same on every CPU."""
_NEVER = 2**52
"""Ticks of a batch on a worker that cannot run it: above any real load, and far from overflow."""
_MOVE_GAIN_FRAC = 0.005
"""Fraction of the busiest worker's time that one move or swap must save."""
_STEP_GAIN_FRAC = 0.02
"""Fraction of the step that all moves together must save; less is within the error of the predictions."""


class CostFit:
    """The cost model of one worker, from its recent micro-batches.

    Attributes:
        coefficients: seconds per unit of each feature; all zero before the first timing.
    """

    def __init__(self) -> None:
        self.coefficients: Floats = np.zeros(NUM_FEATURES)
        self._history: deque[tuple[float, ...]] = deque(maxlen=_HISTORY)
        self._num_steps = 0

    def add_step(self, features: Floats, seconds: Floats) -> None:
        """Fit again with the micro-batches of one more step, shapes [batches, NUM_FEATURES] and [batches]."""
        if not len(seconds):
            return
        if self.coefficients.any():
            seconds = np.minimum(seconds, _MAX_SURPRISE * (features @ self.coefficients))
        self._num_steps += 1
        self._history += [(self._num_steps, each, *row) for each, row in zip(seconds, features, strict=True)]
        table = np.array(self._history)
        roots = _DECAY ** ((self._num_steps - table[:, 0]) / 2)
        self.coefficients = _fit(table[:, 2:] * roots[:, None], table[:, 1] * roots)


def _fit(features: Floats, seconds: Floats) -> Floats:
    best = np.zeros(NUM_FEATURES)
    least_error = np.inf
    for form in (form for form in _FORMS if len(form) == 1 or len(seconds) >= 2 * len(form)):
        found = non_negative_fit(features * np.isin(range(NUM_FEATURES), form), seconds)
        error = np.square(features @ found - seconds).sum() + 1e-9 * np.square(seconds).sum()
        if error < _BETTER_FRAC * least_error:
            best, least_error = found, error
    return best


def predict(coefficients: Floats, features: Floats) -> Floats:
    """Return the seconds of each batch on each worker, shape [workers, batches].

    It adds elementwise, because a matrix product rounds differently on different CPUs.
    """
    seconds = np.zeros((len(coefficients), len(features)))
    for column in range(NUM_FEATURES):
        seconds += coefficients[:, column, None] * features[None, :, column]
    return seconds


def deal(seconds: Floats, owners: Ints, *, max_counts: Ints) -> Ints:
    """Return the worker that runs each batch. Every worker keeps at least one.

    Args:
        seconds: the time of each batch on each worker, its transfer included, shape [workers, batches]; infinite where
            it cannot run.
        owners: the worker that has drawn each batch.
        max_counts: no worker receives a batch beyond this many.
    """
    is_allowed = np.isfinite(seconds)
    longest_s = max(seconds[is_allowed].max(), 1e-30)
    ticks = np.where(is_allowed, np.rint(seconds / longest_s * _TICKS), _NEVER).astype(np.int64)
    runners = owners.copy()
    loads = np.zeros(len(ticks), np.int64)
    np.add.at(loads, owners, ticks[owners, np.arange(len(owners))])
    even_ticks = loads.max()
    while moves := _move(ticks, runners, loads, max_counts) or _swap(ticks, runners, loads):
        for batch, worker in moves:
            loads[runners[batch]] -= ticks[runners[batch], batch]
            loads[worker] += ticks[worker, batch]
            runners[batch] = worker
    return runners if loads.max() < (1 - _STEP_GAIN_FRAC) * even_ticks else owners


def _move(ticks: Ints, runners: Ints, loads: Ints, max_counts: Ints) -> list[tuple[int, int]]:
    """Return a batch of the busiest worker and another worker for it, if that helps."""
    busiest = int(loads.argmax())
    own = np.flatnonzero(runners == busiest)
    ends = np.maximum(loads[:, None] + ticks[:, own], loads[busiest] - ticks[busiest, own])
    ends[np.bincount(runners, minlength=len(loads)) >= max_counts] = _NEVER
    receiver, index = divmod(int(ends.argmin()), len(own))
    return [(own[index], receiver)] if len(own) > 1 and ends.min() < (1 - _MOVE_GAIN_FRAC) * loads[busiest] else []


def _swap(ticks: Ints, runners: Ints, loads: Ints) -> list[tuple[int, int]]:
    """Return a batch of the busiest worker and a cheaper one of another, each with its new worker, if that helps."""
    busiest = int(loads.argmax())
    own = np.flatnonzero(runners == busiest)
    others = np.flatnonzero(runners != busiest)
    partners = runners[others]
    own_ends = loads[busiest] - ticks[busiest, own] + ticks[busiest, others, None]
    partner_ends = (loads[partners] - ticks[partners, others])[:, None] + ticks[np.ix_(partners, own)]
    ends = np.maximum(own_ends, partner_ends)
    taken, given = divmod(int(ends.argmin()), len(own))
    helps = ends.min() < (1 - _MOVE_GAIN_FRAC) * loads[busiest]
    return [(own[given], partners[taken]), (others[taken], busiest)] if helps else []
