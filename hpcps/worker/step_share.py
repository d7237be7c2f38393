"""How much a group's gradient counts among those of all groups.

Servers move a shard by the weighted mean of a window's pushes, times the sum of their fractions of the global batch.
"""

from __future__ import annotations

from hpcps.worker.batch_share import BatchShare
from hpcps.worker.context import WorkerContext
from hpcps.worker.step_state import GroupSum

__all__ = ["StepShare"]


class StepShare:
    """Describes the group's last reduced gradient, equally on all members.

    Attributes:
        frac: the group's fraction of all global batches that the gradient has accumulated.
        reduced_frac: its fraction of those in the last reduction to which a member contributed.
        weight: the gradient's weight among those of the same step.
        num_samples: the samples of all groups in that step.
    """

    def __init__(self, worker: WorkerContext) -> None:
        self.frac = 1.0
        self.reduced_frac = 1.0
        self.weight = 0.0
        self.num_samples = 1
        self._worker = worker
        self._batches = BatchShare()
        self._members: tuple[int, ...] = ()
        self._is_mean = False

    def note_reduction(self, summed: GroupSum) -> None:
        """Update the attributes."""
        added = self._take_batches(summed)
        if any(summed.computed):
            self._batches = self._batches.followed_by(added) if summed.adds_to_reduced else added
            self._members = self._worker.client.group.workers
            self.reduced_frac = added.frac
        self.weight = summed.step_weight
        if not self.weight:  # the other groups' mean can stand in for this group's, but their sum cannot
            self.frac = added.frac if self._is_mean else 0.0
            return
        self._is_mean = not summed.is_sum
        self.frac = self._batches.frac
        self.num_samples = max(1, self._batches.num_samples)
        if summed.is_sum and 0 < self.frac < 1:  # it is divided by the fraction, even if some members have skipped
            self.weight = self.frac * self.num_samples

    def kept_weight(self, weight: float) -> float:
        """Return this group's part of the weight of an unapplied gradient, which another group may have reduced."""
        if self._members == self._worker.client.group.workers or not self._batches.frac:
            return weight
        return weight * self._worker.batch_frac / self._batches.frac

    def _take_batches(self, summed: GroupSum) -> BatchShare:
        """Return the share of the batches that this reduction adds to the gradient."""
        worker = self._worker
        assignment = worker.batch.assignment
        new = worker.batch.unreduced
        worker.batch.unreduced = BatchShare()
        num_samples = new.num_samples
        if not summed.adds_to_reduced:  # a script may step twice in one batch, or without any
            num_samples = worker.num_workers if assignment is None else num_samples or assignment.batch_count
        frac = new.frac if summed.accumulates and new.num_samples else worker.batch_frac
        return BatchShare(frac=frac, num_samples=num_samples, generation=worker.client.grouping.generation)
