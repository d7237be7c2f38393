"""Reports what a worker reads of a stream, so that the coordinator can refuse one that differs between workers."""

from __future__ import annotations

import msgspec

from hpcps.errors import DataError
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.protocol.order_messages import SampleSketch
from hpcps.torch.data.sketches import Buckets
from hpcps.torch.data.watched_stream import WatchedStream
from hpcps.worker.current_batch import WorkerEpoch
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["StreamCheck"]


class StreamCheck:
    """The reports of one pass. Without ``watched``, only the length is compared."""

    def __init__(
        self, loop: TrainingLoop, epoch: WorkerEpoch, *, global_batch: int, watched: WatchedStream | None
    ) -> None:
        self._loop = loop
        self._client = loop.client
        self._epoch = epoch
        self._size = global_batch
        self._watched = watched
        self._unsent: list[SampleSketch] = []
        self.batch = range(0)

    def begin_batch(self, assignment: BatchAssignment) -> None:
        """Raise `DataError` if the coordinator has refused the stream from this batch on."""
        control = self._client.control
        refusal = control.stream_refusals.get((assignment.loader, assignment.epoch))
        if refusal is not None and assignment.index >= refusal.index:
            control.send_to_coordinator(refusal)
            self._loop.request_assignment(self._epoch, leaves_after=self._epoch.num_yielded + 1)
            self._loop.end_epoch(self._epoch)
            raise DataError(refusal.text)
        self.batch = range(assignment.batch_start, assignment.batch_start + self._size)
        if self._watched is not None:
            self._watched.buckets = Buckets()

    def end_batch(self, position: int) -> None:
        """Report the current batch, of which the stream has been read up to a position."""
        sketch = SampleSketch(
            rank=self._client.rank,
            loader=self._epoch.loader,
            epoch=self._epoch.number,
            start=self.batch.start,
            count=max(0, position - self.batch.start),
            fields={},
            is_last=position < self.batch.stop,
        )
        if (watched := self._watched) is not None and watched.buckets is not None:
            sketch = msgspec.structs.replace(
                sketch, fields=watched.buckets.pack(), randomness=watched.digest_randomness()
            )
        self._unsent.append(sketch)
        if self._epoch.num_done:
            self.flush()
        else:  # after a mere peek the order may still change, for example by set_epoch
            self._client.control.send_to_coordinator(msgspec.structs.replace(sketch, fields={}, is_early=True))

    def flush(self) -> None:
        """Send the reports that have been held back."""
        while self._unsent:
            self._client.control.send_to_coordinator(self._unsent.pop(0))
