"""Predicts loss weights, so that backward need not wait for the other workers, or for a count on the device.

Most losses need the same weights in every step: each term is weighted by samples or not at all. Once uneven batches
have shown that, a worker applies the weights by itself, and the workers compare them only after backward. One wrong
prediction ends this for the rest of the run.
"""

from __future__ import annotations

from collections.abc import Sequence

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
        compared = weights.compared(terms)
        known = dict(zip(compared, self._by_samples.get(weights.signature(compared), ()), strict=False))
        return [share if known.get(term, weights.looks_like_mean(term)) else 1.0 for term in terms]

    def note(self, signature: int | None, found: Sequence[Weight], *, samples: Floats, shares: Floats) -> bool:
        """Learn from the true weights of a batch. Returns False if predicted weights were applied and were wrong.

        Args:
            signature: of the loss; None if it differs between workers.
            found: the weights of its compared terms.
            samples: each worker's local batch size.
            shares: what each worker passed to `factors`.
        """
        by_samples, was_used = samples / samples.mean(), self.is_used
        is_mean = tuple(weights.is_close(weight.factors, by_samples) for weight in found)
        is_sum = tuple(weights.is_close(weight.factors, np.ones_like(samples)) for weight in found)
        is_right = signature is not None and weights.is_close(shares, by_samples)
        if signature is not None and np.ptp(samples) and not was_used:
            self._by_samples.setdefault(signature, is_mean)
        expected = self._by_samples.get(-1 if signature is None else signature, None if np.ptp(samples) else is_mean)
        is_right = is_right and expected is not None and all(map(_fits, expected, is_mean, is_sum))
        self._has_failed |= not is_right
        self._num_confirmed += bool(np.ptp(samples))
        return is_right or not was_used


def _fits(expects_mean: bool, is_mean: bool, is_sum: bool) -> bool:
    return is_mean if expects_mean else is_sum
