"""Runs the check of a loss (``initial_check.py``) for a script that was written for hpcps.

Such a script is compared with one process, from which a loss that couples samples differs with equal batches too. The
result is therefore a warning. The model has no hooks here, so the check takes all code up to the loss for the model's,
and reports only what has clearly mixed the samples.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch

from hpcps.torch.loss.graph import LossTerm
from hpcps.torch.loss.initial_check import LossCheck
from hpcps.worker.context import WorkerContext

__all__ = ["LossAudit"]


class _Batch(NamedTuple):
    size: int
    is_new: bool = True
    is_uneven: bool = False
    size_ratio: float = 1.0


class LossAudit:
    """One worker's check. It records only from the delivery of a batch to its first backward pass."""

    def __init__(self, worker: WorkerContext) -> None:
        # The estimate of speeds allows for slow first batches, and a deduction would drop their reports.
        self._check = LossCheck(worker.num_workers, checks_terms=True, discount=lambda _: None, sees_splits=False)
        self._batch: _Batch | None = None

    def begin_batch(self, batch: object, *, size: int) -> None:
        """Run when the script gets one of its first batches."""
        if size > 1:
            self._batch = _Batch(size)
            self._check.begin_forward(batch, self._batch)

    def pause(self) -> None:
        """Stop recording."""
        self._check.pause()

    def end_batch(self) -> None:
        """Run when the script has left the batch, possibly without a backward pass."""
        self._batch = None
        self._check.pause()

    def mixes_samples(self, losses: Sequence[torch.Tensor], terms: Sequence[LossTerm]) -> bool:
        """Return whether a loss is shown to couple the samples of the local batch."""
        batch = self._batch
        if batch is None:
            return False
        self._batch = None
        self._check.rules(losses, terms, batch)
        return self._check.mixes_samples
