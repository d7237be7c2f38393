"""Finds uses of a training loader whose results differ from one process, because a worker gets only its part."""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable

from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.worker.current_batch import CurrentBatch
from hpcps.worker.epoch import Epoch

__all__ = ["LoaderUse"]

logger = logging.getLogger(__name__)

_UNTRAINED_PASS = (
    "a pass through a training loader had no backward pass. Each worker saw only its part of the data, so what the"
    " script computed from it, such as a mean, differs between workers and from one process. Compute that from the"
    " dataset or a plain DataLoader, or add up the parts with job.sum"
)


class LoaderUse:
    """Follows one worker's training batches and gradients.

    Args:
        batch: the worker's current batch.
        warns: this worker reports for a job of several.
    """

    def __init__(self, batch: CurrentBatch, *, warns: bool) -> None:
        self._batch = batch
        self._warns = warns
        self._untrained: list[Epoch] = []
        """Epochs without a gradient so far."""
        self._was_uneven = False
        self._held: deque[BatchAssignment] = deque()
        """The latest batches: as many as the script has fetched before an epoch's first gradient."""
        self._is_fetching = False
        """The latest epoch has no gradient yet."""
        self._began_late = False
        """Its first batch had none: the script has skipped it, or prefetches."""

    @property
    def may_keep_fillers(self) -> bool:
        """Whether the script trains outside the loop, and may hold the samples of weight 0 that fill an empty batch."""
        return self._batch.assignment is None and self._began_late and not all(each.count for each in self._held)

    def unproven_elems(self, shapes: Callable[[], list[tuple[int, ...]]] | None) -> float:
        """Return what the members must have in common for a backward pass to be rightly weighted by its samples.

        Args:
            shapes: returns those of its activations; None for an assigned gradient. They are read only in doubt.

        Returns: 0 if the weight is right. Outside the loop, where all members have the same weight, the number of
            activations. Infinity if nothing can show it.
        """
        latest = self._batch.assignment
        if latest is None or self._batch.is_stale:
            if not self._was_uneven:
                return 0.0
            return math.inf if shapes is None else sum(map(math.prod, shapes()))
        # A script that skips its first batch fetches like one that prefetches. Only its activations tell them apart.
        held = self._held[0]
        if len(self._held) == 1 or not latest.count or self._batch.micro is not None:
            return 0.0
        if held.count * latest.group_count == latest.count * held.group_count:
            return 0.0
        dims = {size for shape in (shapes() if shapes else ()) for size in shape[:-1] or shape}  # the last: features
        return 0.0 if latest.count in dims else math.inf

    def begin_batch(self, num_members: int) -> None:
        """Record the current batch, which a group of ``num_members`` shares."""
        assignment = self._batch.assignment
        assert assignment is not None
        self._was_uneven |= assignment.count * num_members != assignment.group_count
        if assignment.index == 0:
            if self._is_fetching:
                self._held.clear()
            self._is_fetching = True
        if self._is_fetching:
            self._began_late = assignment.index > 0
        if self._held and not (self._is_fetching and len(self._held) <= assignment.index):
            self._held.popleft()
        self._held.append(assignment)
        if self._warns:
            self.check()
            self._untrained += [
                epoch
                for epoch in self._batch.open_epochs
                if epoch.trains and (epoch.loader, epoch.num_yielded) == (assignment.loader, 1)
            ]

    def note_gradient(self) -> None:
        """Record that the script has computed a gradient."""
        if self._is_fetching and self._batch.assignment is None:
            self._began_late = False  # a whole pass without gradients, as for the training accuracy, is no prefetching
        self._is_fetching = False
        if self._untrained:
            self.check()
            self._untrained = []

    def check(self) -> None:
        """Warn once if an epoch has ended without a gradient, unless the script only looked at its first batch."""
        ended = [epoch for epoch in self._untrained if epoch.exited or epoch not in self._batch.open_epochs]
        if self._warns and any(epoch.num_done for epoch in ended):
            self._warns = False
            logger.warning(_UNTRAINED_PASS)
        self._untrained = [epoch for epoch in self._untrained if epoch not in ended]
