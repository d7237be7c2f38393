"""Finds uses of a training loader whose results differ from one process, because a worker gets only its part."""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable

from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.worker.current_batch import CurrentBatch, WorkerEpoch
from hpcps.worker.loss_checks import Finding, LossReport, is_misfit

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
        self._sizes: set[int] = set()
        """All local batch sizes so far."""
        self._held: deque[BatchAssignment] = deque()
        """The latest batches: as many as the script has fetched before an epoch's first gradient."""
        self._is_fetching = False
        """The latest epoch has no gradient yet."""
        self._began_late = False
        """Its first batch had none: the script has skipped it, or prefetches."""

    @property
    def held_size(self) -> int:
        """The size of the batch that the script trains on if it prefetches; 0 without a sign of that."""
        return self._held[0].count if len(self._held) > 1 else 0

    def size_misfit(self, shapes: Callable[[], list[tuple[int, ...]]]) -> float:
        """Return the logarithm of a loss's batch size over the size that it is weighted by; NaN if that is unknown.

        A script that skips its first batch fetches like one that prefetches. The ``shapes`` of the activations tell
        them apart, however the loss is reduced. They are read only in steps where that changes the weight.
        """
        assignment = self._batch.assignment
        if assignment is None or self._batch.is_stale:  # all members have weight 1
            size = next((shape[0] for shape in shapes()), 0) if self._was_uneven else 0
            return math.log(size) if size and size in self._sizes else math.nan
        held = self.held_size
        if not (held and assignment.count) or self._batch.micro is not None:
            return math.nan
        if (held, self._held[0].group_count) == (assignment.count, assignment.group_count):
            return 0.0
        dims = {size for shape in shapes() for size in shape[:-1] or shape}  # the last one counts features
        if assignment.count in dims:
            return 0.0
        return math.log(held / assignment.count) if held in dims else math.nan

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
        self._sizes.add(assignment.count)
        self._held.append(assignment)
        if self._unsaid:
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

    def check_samples_known(self) -> None:
        """Warn if a gradient that is weighted by its samples belongs to no current batch."""
        if self._was_uneven and self._batch.assignment is None:
            self._warn(_KEPT_BATCHES)

    def is_misweighted(self, reports: list[LossReport], *, by_samples: bool, accumulates: bool) -> bool:
        """Whether the group has reduced the gradient of an earlier batch with other weights than that batch needs.

        Args:
            reports: the members' reports of their last losses.
            by_samples: the loss is no sum, and the script has set no weight.
            accumulates: the gradient has further losses, which the reports do not cover.
        """
        is_wrong = is_misfit([each.misfit for each in reports])
        is_unchecked = is_wrong is None or accumulates
        has_other_size = by_samples and bool(is_misfit([each.size_misfit for each in reports], of_all=True))
        if self._batch.assignment is not None:
            fits_held = is_misfit([each.held_misfit for each in reports], of_all=True) is False
            return bool(is_wrong and fits_held) or (is_unchecked and has_other_size)
        # Outside the loop, a loss of unknown form may carry the script's own weights.
        has_other_size &= not any(int(each.findings) & Finding.UNKNOWN for each in reports)
        if self._began_late and not all(each.count for each in self._held):  # an empty batch has fillers of weight 0
            return True
        return by_samples and self._was_uneven and (is_wrong or (is_unchecked and (self._began_late or has_other_size)))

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
