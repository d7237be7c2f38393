"""Datasets without numbers: every worker reads the whole stream and keeps the samples that are its own.

All workers read the same samples, also from a stream that shuffles by the generators of torch, numpy or Python.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterable
from typing import Any

from hpcps.torch.rng import SharedRng
from hpcps.worker.interfaces import BatchAssignment

__all__ = ["Stream"]


class Stream:
    """One way through a dataset.

    Args:
        samples: the dataset.
        spare: samples to keep for a worker that has none in a batch.
        seed: of its random numbers, the same on all workers; None: those of the script, for a single worker.
    """

    def __init__(self, samples: Iterable[Any], *, spare: int, seed: int | None = None) -> None:
        self._noise = SharedRng(seed)
        with self._noise:
            self._samples = iter(samples)
        self._spare: deque[Any] = deque(maxlen=spare)
        self._position = 0
        self._ended = False

    def take(self, order: BatchAssignment, *, through: int = 0) -> tuple[BatchAssignment, list[Any]]:
        """This worker's samples of a batch, and the order as far as there are samples for it.

        Args:
            order: names them.
            through: look whether there are so many samples in all.
        """
        own, end = [], max(through, order.group_start + order.group_count)
        with self._noise:
            while self._position < end and not self._ended:
                try:
                    sample = next(self._samples)
                except StopIteration:
                    self._ended = True
                    break
                if order.start <= self._position < order.start + order.count:
                    own.append(sample)
                self._spare.append(sample)
                self._position += 1
        if self._ended:
            group_count = min(order.group_count, max(0, self._position - order.group_start))
            share_frac = order.share_frac if group_count else 0.0
            order = dataclasses.replace(order, count=len(own), group_count=group_count, share_frac=share_frac)
        return order, own

    def ends_before(self, position: int) -> bool:
        """True if it is known to have no sample at a position."""
        return self._ended and self._position <= position

    @property
    def spare(self) -> list[Any]:
        """The last samples that were read."""
        return list(self._spare)
