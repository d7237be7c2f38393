"""The coordinator's view of a DDP script: its plans assign each trained batch, and it gets the measurements.

An assignment only proposes how many samples this worker should compute, so DDP scripts and native scripts use the same
estimate of speeds.
"""

from __future__ import annotations

from typing import NamedTuple

from hpcps.protocol.batch_messages import PROMPT_BATCHES, STREAM_SAMPLES
from hpcps.worker.epoch import Epoch
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["AssignmentClient", "LoaderSize"]


class LoaderSize(NamedTuple):
    """The batches of a loader; ``num_batches`` is 0 if unknown."""

    global_batch: int
    num_batches: int = 0
    is_balanced: bool = False


class AssignmentClient:
    """One worker's reports. All workers must make the same calls.

    Attributes:
        shape: the loader size of the latest batch; None before the first.
    """

    def __init__(self, loop: TrainingLoop) -> None:
        self.shape: LoaderSize | None = None
        self._size = 0
        self._num_batches = 0
        self._loop = loop
        self._first_step: tuple[int, int, int] | None = None
        """Of the first step that `count_step` has seen: all workers' samples, the batches of one, and the loader's."""
        self._num_due = 0
        """Batches of the current step that `count_batch` may count."""
        self._num_counted = 0
        self._loaders: dict[LoaderSize, int] = {}
        self._epochs: dict[LoaderSize, Epoch] = {}

    @property
    def proposal(self) -> int:
        """The local batch size that the coordinator proposes for `shape`; 0 before the first batch.

        At the start of a job it is the one that follows the latest `advance`, so that a straggler is relieved one step
        sooner.
        """
        if self.shape is None or not self.shape.is_balanced or self._num_batches > PROMPT_BATCHES:
            return self._size
        upcoming = self._loop.wait_assignment(self._epochs[self.shape])
        return self._size if upcoming.end else upcoming.count

    def count_batch(self) -> None:
        """Count a batch that does not end its step. Workers may differ in their number."""
        if self.shape is not None and self._num_counted + 1 < self._num_due:
            self._num_counted += 1
            self.advance(self.shape)

    def count_step(self, sizes: list[int], *, loader_length: int, is_balanced: bool) -> None:
        """Count a step with batches of these sizes. All steps count as the first one. Collective over the workers."""
        if self._first_step is None:
            row = [max(1, sum(sizes)), max(1, len(sizes)), loader_length]
            samples, counts, lengths = self._loop.client.gather(row, "the other workers' batch sizes").T
            self._first_step = int(samples.sum()), int(counts.min()), int(lengths.min())
        num_samples, num_batches, length = self._first_step
        self._num_due = num_batches if is_balanced else 1
        per_epoch = length if is_balanced else -(-length // num_batches)
        for _ in range(max(1, self._num_due - self._num_counted)):
            self.advance(LoaderSize(num_samples // self._num_due, per_epoch, is_balanced))
        self._num_counted = 0

    def advance(self, shape: LoaderSize) -> None:
        """Count a batch, report the measurements, and take the next proposal."""
        loop = self._loop
        if shape != self.shape:
            if self.shape is not None:
                loop.exit_loop(self._epochs[self.shape])
            self.shape = shape
            self._begin_epoch(shape)
        while (assignment := loop.wait_assignment(self._epochs[shape])).end:
            loop.end_epoch(self._epochs[shape])
            self._begin_epoch(shape)
        epoch = self._epochs[shape]
        epoch.num_assigned = epoch.num_done = epoch.num_yielded = assignment.index + 1
        loop.look_ahead(epoch, depth=1)
        self._size = assignment.count
        self._num_batches += 1
        loop.adopt(assignment)
        for hook in loop.hooks:
            hook.before_batch(assignment)

    def _begin_epoch(self, shape: LoaderSize) -> None:
        loop = self._loop
        if shape not in self._loaders:
            num_samples = shape.global_batch * shape.num_batches or STREAM_SAMPLES
            self._loaders[shape] = loop.open_loader(
                num_samples, shape.global_batch, trains=True, is_even=not shape.is_balanced, is_script=True
            )
        epoch = loop.begin_epoch(self._loaders[shape], self._epochs.get(shape), trains=True, lookahead=0)
        self._epochs[shape] = epoch
        loop.metrics.epoch = epoch.number
        loop.look_ahead(epoch, depth=1)
