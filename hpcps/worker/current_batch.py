"""The batch that the training script is working on. `TrainingLoop` sets it; steps and metrics read it."""

from __future__ import annotations

from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.worker.epoch import BatchWork, Epoch
from hpcps.worker.step_state import MicroBatch

__all__ = ["CurrentBatch"]


class CurrentBatch:
    """The current batch of one worker.

    Attributes:
        assignment: the training batch; None outside a loop over a ``DistributedLoader``.
        work: the cost of its samples; None if all samples cost the same.
        weight: the weight of logged values: the local batch size, also that of an evaluation batch.
        micro: the micro-batch, while the script loops over those of the training batch.
        has_untracked: the script may hold micro-batches outside such a loop, where their weight is unknown.
        num_gathered: the rows that ``job.gather`` has last returned with a gradient in this batch.
        has_summed: the script has called ``job.sum`` in this batch.
        open_epochs: the loader epochs that have begun and not ended.
        num_unreduced: the samples of all groups since this one last reduced a gradient.
        left_after: the batches after which the script has left a training loop since then; 0 if it has left none.
    """

    def __init__(self) -> None:
        self.assignment: BatchAssignment | None = None
        self.work: BatchWork | None = None
        self.weight = 1.0
        self.micro: MicroBatch | None = None
        self.has_untracked = self.has_summed = False
        self.num_gathered = 0
        self.open_epochs: list[Epoch] = []
        self.num_unreduced = 0
        self.left_after = 0
        self._outer: tuple[BatchAssignment | None, BatchWork | None, float, MicroBatch | None] | None = None

    @property
    def cost(self) -> float:
        """The cost of this worker's samples, in units of a mean sample."""
        if self.work is not None:
            return self.work.own
        return float(self.assignment.count) if self.assignment is not None else 0.0

    @property
    def global_id(self) -> float:
        """A number that identifies the global batch on all workers; 0 without a batch."""
        assignment = self.assignment
        return float((assignment.epoch << 32) + assignment.index + 1) if assignment is not None else 0.0

    @property
    def is_stale(self) -> bool:
        """True if the script has left the loop that yielded the batch."""
        return self.assignment is not None and not any(
            epoch.trains and epoch.num_yielded > epoch.num_done and not epoch.trained_last for epoch in self.open_epochs
        )

    def set(self, assignment: BatchAssignment, work: BatchWork | None, *, nested: bool) -> None:
        """Make a batch current. ``nested`` means that the script still holds a batch of an outer loop."""
        self._outer = (self.assignment, self.work, self.weight, self.micro) if nested else None
        self.assignment = assignment
        self.work = work
        self.has_untracked = self.has_summed = False
        self.num_gathered = 0
        self.set_micro(None)
        self.num_unreduced += assignment.batch_count

    def set_micro(self, micro: MicroBatch | None) -> None:
        """Make a micro-batch of the training batch current; None: the whole batch again."""
        assert self.assignment is not None
        self.micro, self.weight = micro, float(self.assignment.count if micro is None else micro.size)

    def restore_outer(self) -> None:
        """Return to the batch of the outer loop, if the loop that the script left was nested."""
        if self._outer is not None:
            self.assignment, self.work, self.weight, self.micro = self._outer

    def clear(self) -> None:
        """Record that the script trains on data that no loader yielded."""
        self.assignment = None
        self.work = None
        self.weight = 1.0
        self.micro = None
