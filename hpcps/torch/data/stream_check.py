"""Reports what a worker reads of a stream, so that the coordinator can refuse one that differs between workers."""

from __future__ import annotations

import dataclasses

from hpcps.errors import DataError
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.protocol.order_messages import SampleSketch
from hpcps.torch.data.sketches import Sketch, pack_sketches, sketch_of
from hpcps.worker.current_batch import WorkerEpoch
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["StreamCheck"]

_BATCH_SAMPLES = 32
"""Evenly spaced samples that are compared in each global batch. The last one of the stream is compared too."""


class StreamCheck:
    """The reports of one pass. Without ``compares_values``, only the length is compared."""

    def __init__(self, loop: TrainingLoop, epoch: WorkerEpoch, *, global_batch: int, compares_values: bool) -> None:
        self._loop = loop
        self._client = loop.client
        self._epoch = epoch
        self._size = global_batch
        self._compares_values = compares_values
        self._sketches: list[Sketch] = []
        self._unsent: list[SampleSketch] = []
        self.batch = range(0)
        self.watched = range(0)
        """The positions of the current batch whose samples `add` needs."""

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
        self.watched = self.batch[:: -self._size // _BATCH_SAMPLES]

    def add(self, sample: object) -> None:
        """Summarize a sample, before the stream or the script can change it."""
        if self._compares_values:
            self._sketches.append(sketch_of(sample))

    def end_batch(self, position: int) -> None:
        """Report the current batch, of which the stream has been read up to a position."""
        sketch = SampleSketch(
            rank=self._client.rank,
            loader=self._epoch.loader,
            epoch=self._epoch.number,
            start=self.batch.start,
            count=max(0, position - self.batch.start),
            fields=pack_sketches(self._sketches),
            is_last=position < self.batch.stop,
        )
        self._sketches = []
        self._unsent.append(sketch)
        if self._epoch.num_done:
            self.flush()
        else:  # after a mere peek the order may still change, for example by set_epoch
            self._client.control.send_to_coordinator(dataclasses.replace(sketch, fields={}, is_early=True))

    def flush(self) -> None:
        """Send the reports that have been held back."""
        while self._unsent:
            self._client.control.send_to_coordinator(self._unsent.pop(0))
