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
from hpcps.protocol.order_messages import SampleSketch
from hpcps.torch.data.epochs import Batch
from hpcps.torch.data.sketches import Buckets
from hpcps.torch.data.stream_probe import WatchedStream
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
    """

    def __init__(self, samples: Iterable[Any], *, spare: int, seed: int | None = None) -> None:
        self._rng = SharedRng(seed)
        with self._rng:
            self._samples = iter(samples)
        self._spare: deque[Any] = deque(maxlen=spare)
        self._position = 0
        self._ended = False

    def read(
        self,
        loop: TrainingLoop,
        epoch: Epoch,
        *,
        collate: Callable[[list[Any]], Any],
        size: int,
        drop_last: bool,
        watched: WatchedStream | None,
    ) -> Iterator[Batch]:
        """Yield this worker's batches, and report each global one of ``size`` samples to the coordinator.

        That compares the workers' streams; without ``watched``, only their lengths.
        """
        send = loop.client.control.send_to_coordinator
        is_shared = loop.worker.num_workers > 1
        unsent: list[SampleSketch] = []
        for nominal in loop.assignments(epoch):
            began_s = time.monotonic()
            start = nominal.batch_start
            buckets = Buckets()
            if is_shared and watched is not None:
                watched.buckets = buckets
            assignment, samples = self.take(nominal, through=start + size)
            count = max(0, self._position - start)
            has_ended = self._ended and count < (size if drop_last else 1)
            if is_shared:
                place: Any = {"rank": loop.client.rank, "loader": epoch.loader, "epoch": epoch.number, "start": start}
                unsent.append(SampleSketch(**place, count=count, fields=buckets.pack()))
                if not epoch.num_done:  # after a mere peek the order may still change, for example by set_epoch
                    send(SampleSketch(**place, count=count, fields={}, is_early=True))
                while unsent and (epoch.num_done or has_ended):
                    send(unsent.pop(0))
            if has_ended:
                epoch.is_exhausted = True
                return
            epoch.add(assignment, None)
            if samples or epoch.trains:
                yield collate(samples or list(self._spare)), time.monotonic() - began_s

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
