"""Iterable datasets: every worker reads the whole stream and keeps its own samples.

All workers read the same sequence, even if the stream shuffles with the generators of torch, numpy or Python.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec

from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.torch.data.epochs import Batch
from hpcps.torch.data.stream_check import StreamCheck
from hpcps.torch.device.rng import SharedRng
from hpcps.worker.epoch import Epoch
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["Stream"]


class Stream:
    """One pass over an iterable dataset.

    Args:
        samples: the dataset.
        spare: how many recent samples to keep, for a worker that has none in a batch.
        seed: the seed for the stream's random numbers, the same on all workers; None with a single worker.
        check: compares the stream with those of the other workers.
    """

    def __init__(
        self, samples: Iterable[Any], *, spare: int, seed: int | None = None, check: StreamCheck | None = None
    ) -> None:
        self._check = check
        self._rng = SharedRng(seed)
        with self._rng:
            self._samples = iter(samples)
        self._spare: deque[Any] = deque(maxlen=spare)
        self._position = 0
        self._ended = False

    def read(
        self, loop: TrainingLoop, epoch: Epoch, *, collate: Callable[[list[Any]], Any], min_size: int
    ) -> Iterator[Batch]:
        """Yield this worker's batches, until fewer than ``min_size`` samples are left for a global batch."""
        for nominal in loop.assignments(epoch):
            began_s = time.monotonic()
            min_length = nominal.batch_start + min_size
            assignment, samples = self._take_checked(nominal, through=min_length)
            if self.ends_before(min_length - 1):
                if self._check is not None:
                    self._check.flush()
                return
            epoch.add(assignment, None)
            if samples or epoch.trains:
                yield collate(samples or self.spare), time.monotonic() - began_s

    def _take_checked(self, assignment: BatchAssignment, *, through: int) -> tuple[BatchAssignment, list[Any]]:
        if (check := self._check) is None:
            return self.take(assignment, through=through)
        taken = self.take(assignment, through=check.begin_batch(assignment.batch_start))
        check.end_batch(assignment.batch_start, self._position)
        return taken

    def take(self, assignment: BatchAssignment, *, through: int = 0) -> tuple[BatchAssignment, list[Any]]:
        """Return the assignment, truncated to the stream's length, and this worker's samples of it.

        Args:
            assignment: the batch.
            through: read at least this many samples in total, to find out whether they exist.
        """
        own = []
        batch_end = assignment.batch_start + assignment.batch_count  # a short batch changes every group's fraction
        end = max(through, assignment.group_start + assignment.group_count, batch_end)
        with self._rng:
            while self._position < end and not self._ended:
                try:
                    sample = next(self._samples)
                except StopIteration:
                    self._ended = True
                    break
                if assignment.start <= self._position < assignment.start + assignment.count:
                    own.append(sample)
                self._spare.append(sample)
                self._position += 1
        if self._ended:
            group_count = min(assignment.group_count, max(0, self._position - assignment.group_start))
            size = max(1, self._position - assignment.batch_start)
            assignment = msgspec.structs.replace(
                assignment, count=len(own), group_count=group_count, batch_count=size, batch_frac=group_count / size
            )
        return assignment, own

    def ends_before(self, position: int) -> bool:
        """Return True if the stream is known to have no sample at a position."""
        return self._ended and self._position <= position

    @property
    def spare(self) -> list[Any]:
        """The last samples that were read."""
        return list(self._spare)
