"""Predicts loss weights, so that backward need not wait for the other workers, or for a count on the device.

Most losses need the same weights in every step: each part is weighted by samples or not at all. Once enough batches
have shown that, a worker applies the weights by itself, and the workers compare them only after backward. One wrong
prediction ends this for the rest of the run. Equal batches are counted apart, because both rules give them weight 1.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcps.ddp.loss import weights
from hpcps.ddp.loss.weights import Floats, Part, Weight
from hpcps.torch.loss.counts import Count

__all__ = ["Prediction"]

_NUM_CONFIRMATIONS = 8
"""Batches that must have had predictable weights, with none that had not."""


class Prediction:
    """One worker's copy. It starts and stops by what all workers know, so that they do so together.

    Attributes:
        has_failed: a batch has had other weights than predicted.
    """

    def __init__(self) -> None:
        self.has_failed = False
        self._by_samples: dict[int, bool] = {}
        """By the key of a part: whether it is weighted by samples."""
        self._num_confirmed = {False: 0, True: 0}
        """The number of confirmed predictions, for equal and for uneven batches."""

    def is_used(self, *, is_uneven: bool) -> bool:
        """Return whether the weights of a batch are predicted."""
        return self._num_confirmed[is_uneven] >= _NUM_CONFIRMATIONS and not self.has_failed

    def factor(self, part: Part, *, size_ratio: float) -> float:
        """Return the factor of a part, for a local batch of ``size_ratio`` times the equal size."""
        return size_ratio if self._is_by_samples(part) else 1.0

    def note(
        self, found: Sequence[tuple[Part, Weight]], *, samples: Floats, size_ratios: Floats, is_uneven: bool
    ) -> None:
        """Learn from the true weights of a batch in which all workers had the same parts.

        Args:
            found: the parts with their weights.
            samples: each worker's local batch size.
            size_ratios: what each worker passed to `factor`.
            is_uneven: the batch was split by a partition.
        """
        by_samples = samples / samples.mean()
        is_informative = bool(np.ptp(samples))
        self.has_failed |= not weights.is_close(size_ratios, by_samples)
        for part, weight in found:
            if is_informative and not self.is_used(is_uneven=is_uneven):
                self._by_samples.setdefault(part.key, weights.is_close(weight.factors, by_samples))
            predicted = by_samples if self._is_by_samples(part) else np.ones_like(samples)
            self.has_failed |= not weights.is_close(weight.factors, predicted)
        self._num_confirmed[is_uneven] += is_informative == is_uneven

    def _is_by_samples(self, part: Part) -> bool:
        return self._by_samples.get(part.key, part.count is not Count.NOTHING)
