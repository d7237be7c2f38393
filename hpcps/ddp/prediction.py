"""Predicts loss weights, so that backward need not wait for the other workers, or for a count on the device.

Most losses need the same weights in every step: each term is weighted by samples or not at all. Once uneven batches
have shown that, a worker applies the weights by itself, and the workers compare them only after backward. One wrong
prediction ends this for the rest of the run.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from hpcps.ddp import weights
from hpcps.ddp.weights import Floats, Weight
from hpcps.torch.loss_graph import LossTerm

__all__ = ["Prediction"]

_NUM_CONFIRMATIONS = 8
"""Uneven batches that must have had predictable weights, with none that had not."""


class Prediction:
    """One worker's copy. It learns only from what all workers know, so all start and stop predicting together."""

    def __init__(self) -> None:
        self._by_samples: dict[int, tuple[bool, ...]] = {}
        """By signature of a loss: whether each of its compared terms is weighted by samples."""
        self._num_confirmed = 0
        self._has_failed = False

    @property
    def is_used(self) -> bool:
        """Whether the next weights are predicted."""
        return self._num_confirmed >= _NUM_CONFIRMATIONS and not self._has_failed

    def factors(self, terms: Sequence[LossTerm], *, share: float) -> list[float]:
        """Return the factor of each term, for a local batch of ``share`` times the even size."""
        return [share if is_mean else 1.0 for is_mean in self._are_means(terms)]

    def note(self, found: Mapping[LossTerm, Weight] | None, *, samples: Floats, shares: Floats) -> bool:
        """Learn from the true weights of a batch. Returns False if predicted weights were applied and were wrong.

        Args:
            found: the weights of the loss's compared terms; None if the workers have different terms.
            samples: each worker's local batch size.
            shares: what each worker passed to `factors`.
        """
        by_samples, was_used, is_uneven = samples / samples.mean(), self.is_used, bool(np.ptp(samples))
        is_right = found is not None and weights.is_close(shares, by_samples)
        if found is not None and is_uneven and not was_used:
            are_means = tuple(weights.is_close(weight.factors, by_samples) for weight in found.values())
            self._by_samples.setdefault(weights.signature(list(found)), are_means)
        if found is not None:
            predicted = (by_samples if is_mean else np.ones_like(samples) for is_mean in self._are_means(list(found)))
            is_right &= all(map(weights.is_close, (weight.factors for weight in found.values()), predicted))
        self._has_failed |= not is_right
        self._num_confirmed += is_uneven
        return is_right or not was_used

    def _are_means(self, terms: Sequence[LossTerm]) -> list[bool]:
        compared = weights.compared(terms)
        known = dict(zip(compared, self._by_samples.get(weights.signature(compared), ()), strict=False))
        return [known.get(term, weights.looks_like_mean(term)) for term in terms]
