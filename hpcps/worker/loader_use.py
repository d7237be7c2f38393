"""Warns of uses of a training loader whose results differ from one process, because a worker gets only its part."""

from __future__ import annotations

import logging

from hpcps.worker.current_batch import CurrentBatch, WorkerEpoch

__all__ = ["LoaderUse"]

logger = logging.getLogger(__name__)

_UNTRAINED_PASS = (
    "a pass through a training loader had no backward pass. Each worker saw only its part of the data, so what the"
    " script computed from it, such as a mean, differs between workers and from one process. Compute that from the"
    " dataset or a plain DataLoader, or add up the parts with job.sum"
)
_KEPT_BATCHES = (
    "the script computes gradients outside the loop over its DistributedLoader, where all workers have the same weight."
    " The loader's local batches differed in size, so kept batches, as in list(loader), are no longer weighted by their"
    " samples. Iterate over the loader in every epoch, or call optimizer.set_batch_weight(len(x)) before backward"
)


class LoaderUse:
    """Follows one worker's training batches and gradients, and gives each warning once.

    Args:
        batch: the worker's current batch.
        warns: this worker reports for a job of several.
    """

    def __init__(self, batch: CurrentBatch, *, warns: bool) -> None:
        self._batch = batch
        self._unsaid = {_UNTRAINED_PASS, _KEPT_BATCHES} if warns else set()
        self._untrained: list[WorkerEpoch] = []
        """Epochs without a gradient so far."""
        self._was_uneven = False

    def begin_batch(self, num_members: int) -> None:
        """Record the current batch, which a group of ``num_members`` shares."""
        assignment = self._batch.assignment
        if self._unsaid and assignment is not None:
            self._was_uneven |= assignment.count * num_members != assignment.group_count
            self.check()
            self._untrained += [
                epoch
                for epoch in self._batch.open_epochs
                if epoch.trains and (epoch.loader, epoch.num_yielded) == (assignment.loader, 1)
            ]

    def note_gradient(self) -> None:
        """Record that the script has computed a gradient."""
        if self._untrained:
            self.check()
            self._untrained = []

    def check_samples_known(self) -> None:
        """Warn if a gradient that is weighted by its samples belongs to no current batch."""
        if self._was_uneven and self._batch.assignment is None:
            self._warn(_KEPT_BATCHES)

    def check(self) -> None:
        """Warn if an epoch has ended without a gradient, unless the script only looked at its first batch."""
        ended = [epoch for epoch in self._untrained if epoch.exited or epoch not in self._batch.open_epochs]
        if any(epoch.num_done for epoch in ended):
            self._warn(_UNTRAINED_PASS)
        self._untrained = [epoch for epoch in self._untrained if epoch not in ended]

    def _warn(self, text: str) -> None:
        if text in self._unsaid:
            self._unsaid.remove(text)
            logger.warning("%s", text)
