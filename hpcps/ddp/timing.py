"""Times the batches and steps of a DDP script for the worker's `StepMetrics`."""

from __future__ import annotations

import time

from torch.nn.parallel import DistributedDataParallel

from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.torch.devices import DeviceClock
from hpcps.worker.context import WorkerContext

__all__ = ["Timing"]


class Timing:
    """The timing of one worker's script.

    Attributes:
        num_batches: batches that have begun.
    """

    def __init__(self, worker: WorkerContext) -> None:
        self.num_batches = 0
        self._worker = worker
        self._metrics = worker.metrics
        self._step_samples = 0
        self._computed_s = 0.0
        self._has_clock = False

    def add_model(self, model: DistributedDataParallel) -> None:
        """Watch a model's device."""
        if model.device.type != "cpu" and not self._has_clock:
            self._has_clock = True
            self._metrics.watch_device(DeviceClock(model.device))

    def begin_batch(self, size: int, inputs: object, *, is_new: bool, micro_batch: int = 0) -> None:
        """Run before the first forward pass on a batch, and before the first one after each backward pass.

        Args:
            size: its samples; for a step of whole micro-batches, those of the step.
            inputs: of the model.
            is_new: False if the batch or the step of micro-batches continues.
            micro_batch: the size of those micro-batches; 0 for an ordinary batch.
        """
        if not is_new:
            self._metrics.resume()
            return
        self.num_batches += 1
        self._step_samples += size
        self._metrics.micro_batch = micro_batch
        self._metrics.record_batch()
        self._worker.batch.set(_assignment(self.num_batches, size, self._worker.num_workers), None, nested=False)
        self._metrics.begin_batch(fetch_s=0.0)

    def begin_forward(self, model: DistributedDataParallel) -> None:
        """Run last before a training forward pass."""

    def end_forward(self, model: DistributedDataParallel) -> None:
        """Run after any forward pass, also after one that raised."""

    def discount(self, seconds: float) -> None:
        """Record, before `end_compute`, that hpcps itself spent this much host time in the batch."""
        self._metrics.discount(seconds)

    def end_compute(self) -> None:
        """Run at the end of backward, before any wait for the reduction."""
        self._metrics.end_compute()
        self._computed_s = time.monotonic()

    def wait_for_emulated(self) -> None:
        """Wait for slower emulated devices, whose time DDP's all-reduce has not seen. Collective over the workers."""
        if self._metrics.emulates:
            self._worker.client.wait_for_workers("the other workers' gradients")

    def end_step(self) -> int:
        """Run after DDP's own end of backward, and return this worker's samples in the step."""
        waited_s = max(0.0, time.monotonic() - self._computed_s - self._metrics.sync_device())
        self._metrics.end_step(0, num_optimizers=1, waited_s=waited_s, exchange_s=waited_s, staleness=0, fields={})
        num_samples = self._step_samples
        self._step_samples = 0
        return num_samples

    def close(self) -> None:
        """Stop timing."""


def _assignment(index: int, size: int, num_workers: int) -> BatchAssignment:
    """Describe a batch for the step metrics."""
    return BatchAssignment(
        loader=0, epoch=0, index=index, end=False, start=0, count=size, group_count=size * num_workers, batch_frac=1.0,
        generation=0, groups=[],
    )  # fmt: skip
