"""Finds gradients that may get the weight of another batch than their own, as behind a prefetcher."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable

from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.worker.current_batch import CurrentBatch

__all__ = ["LoaderUse"]


class LoaderUse:
    """Follows one worker's training batches and gradients."""

    def __init__(self, batch: CurrentBatch) -> None:
        self._batch = batch
        self._was_uneven = False
        self._held: deque[BatchAssignment] = deque()
        """The latest batches: as many as the script has fetched before an epoch's first gradient."""
        self.is_fetching = False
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
        if shapes is None:
            return math.inf
        dims = {size for shape in shapes() for size in shape[:-1] or shape}  # the last: features
        return 0.0 if latest.count in dims else math.inf

    def begin_batch(self, num_members: int) -> None:
        """Record the current batch, which a group of ``num_members`` shares."""
        assignment = self._batch.assignment
        assert assignment is not None
        self._was_uneven |= assignment.count * num_members != assignment.group_count
        if assignment.index == 0:
            if self.is_fetching:
                self._held.clear()
            self.is_fetching = True
        if self.is_fetching:
            self._began_late = assignment.index > 0
        if self._held and not (self.is_fetching and len(self._held) <= assignment.index):
            self._held.popleft()
        self._held.append(assignment)

    def note_gradient(self) -> None:
        """Record that the script has computed a gradient."""
        if self.is_fetching and self._batch.assignment is None:
            self._began_late = False  # a whole pass without gradients, as for the training accuracy, is no prefetching
        self.is_fetching = False
