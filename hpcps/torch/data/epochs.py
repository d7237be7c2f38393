"""Runs the epochs of one loader: tells the training loop which batch the script has, and ends each with a step."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeAlias

import torch

from hpcps.engine.device.rng import WorkerRng
from hpcps.engine.gradient.hooks import LoaderBatch, StepHooks
from hpcps.engine.step.steps import Steps
from hpcps.worker.epoch import Epoch
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["Batch", "EpochRunner", "Reader", "Rows"]

Batch: TypeAlias = tuple[Any, float]
"""A batch, and the seconds that reading it took (0 if unknown)."""

Reader: TypeAlias = Callable[[Epoch], Iterator[Batch]]
"""Adds each assignment to an epoch and yields its batch; in evaluation only if this worker has samples in it.

The call itself draws the order of the epoch, so that a resumed job can restore the RNG state before the first batch.
"""

Rows: TypeAlias = Callable[[Any], Mapping[Any, torch.Tensor]]
"""Maps a batch to the ids that it will look up in each embedding table."""

_Timed: TypeAlias = tuple[LoaderBatch, float]
_UNTRAINED_PASS = (
    "a pass through a training loader had no backward pass. Each worker saw only its part of the data, so what the"
    " script computed from it, such as a mean, differs between workers and from one process. Compute that from the"
    " dataset or a plain DataLoader, or add up the parts with job.sum"
)


class EpochRunner:
    """The epochs of one loader on one worker.

    Args:
        loop: this worker's training loop.
        loader: the index that ``loop.open_loader`` returned.
        global_batch: its nominal size.
        train: False for evaluation.
    """

    def __init__(self, loop: TrainingLoop, loader: int, *, global_batch: int, train: bool) -> None:
        self._loop = loop
        self._loader = loader
        self._global_batch = global_batch
        self._train = train
        self._epoch: Epoch | None = None
        """The latest one."""

    @property
    def batch_index(self) -> int:
        """The number of the latest batch in its epoch, from 0, including the batches of earlier attempts."""
        return self._epoch.first_index + max(0, self._epoch.num_yielded - 1) if self._epoch is not None else 0

    def run(self, read: Reader, *, lookahead: int, rows: Rows | None = None) -> Iterator[Any]:
        """Yield the batches of the next epoch. ``read`` is up to ``lookahead`` batches ahead of what it yields."""
        if any(hook.skips_epoch(self._loader) for hook in self._loop.hooks):
            return
        ahead = lookahead + (rows is not None)
        epoch = self._epoch = self._loop.begin_epoch(self._loader, self._epoch, trains=self._train, lookahead=ahead)
        epoch.first_index = -(-self._loop.first_position(epoch) // self._global_batch)
        batches = self._with_ids(read(epoch), rows)
        try:
            if self._train:
                yield from self._train_on(epoch, batches, lambda: self.run(read, lookahead=lookahead, rows=rows))
            else:
                yield from self._evaluate_on(epoch, batches)
        except GeneratorExit:
            self._loop.exit_loop(epoch)
            raise
        self._announce(None)
        self._loop.end_epoch(epoch)

    def _hooks(self) -> Sequence[StepHooks]:
        steps = self._loop.stepper
        return steps.hooks if isinstance(steps, Steps) else ()

    def _with_ids(self, batches: Iterator[Batch], rows: Rows | None) -> Iterator[_Timed]:
        """Yield each batch with its ids and those of the next, for which one batch is read ahead."""
        if rows is None:
            for samples, read_s in batches:
                yield LoaderBatch(self._loader, samples), read_s
            return
        following = next(batches, None)
        next_ids = None
        while following is not None:
            samples, read_s = following
            following = next(batches, None)
            has_model = bool(self._hooks())  # a script may look at a batch before it creates its tables
            ids = dict(rows(samples)) if next_ids is None and has_model else next_ids
            next_ids = dict(rows(following[0])) if following is not None and has_model else None
            yield LoaderBatch(self._loader, samples, ids, next_ids), read_s

    def _announce(self, batch: LoaderBatch | None) -> None:
        for hook in self._hooks():
            hook.begin_batch(batch)

    def _train_on(self, epoch: Epoch, batches: Iterator[_Timed], restart: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Yield the training batches, with this worker's own random streams."""
        worker = self._loop.worker
        hooks = self._hooks()
        rng = WorkerRng(worker.worker_index) if worker.num_workers > 1 else None
        for hook in hooks:
            hook.begin_epoch(rng)
        for loop_hook in self._loop.hooks:
            loop_hook.begin_pass(epoch)
        try:
            yield from self._steps(epoch, batches)
            if epoch.peeked:  # another loop has restarted this epoch in the meantime, so restart here too
                yield from restart()
        finally:
            if isinstance(steps := self._loop.stepper, Steps):
                steps.reads.end_pass()
            peeked = self._loop.only_peeked(epoch)
            if rng is not None and peeked:
                rng.rewind()
            elif rng is not None:
                rng.resync()
            if epoch is self._epoch:
                for loop_hook in self._loop.hooks:
                    loop_hook.end_pass(peeked=peeked)
                is_untrained = (
                    epoch.num_done and epoch in worker.batch.open_epochs and worker.metrics.loader_use.is_fetching
                )
                if is_untrained and worker.num_workers > 1:
                    worker.notices.warn(_UNTRAINED_PASS)

    def _steps(self, epoch: Epoch, batches: Iterator[_Timed]) -> Iterator[Any]:
        """Yield the training batches, and make sure that each one ends with a step."""
        while True:
            stepper = self._loop.stepper
            if isinstance(stepper, Steps):
                stepper.reads.begin_pass()
            for hook in self._hooks():
                hook.before_fetch()
            began_s = time.monotonic()
            waited_s = epoch.waited_s
            batch = next(batches, None)
            if batch is None:
                return
            if stepper is None and not epoch.has_samples:
                epoch.skip()
                continue
            fetch_s = batch[1] or time.monotonic() - began_s - (epoch.waited_s - waited_s)
            assignment, work = epoch.pop()
            self._loop.begin_batch(epoch, assignment, fetch_s=fetch_s if assignment.count else 0.0, work=work)
            epoch.gradients_before = stepper.num_gradients if stepper is not None else 0
            if isinstance(stepper, Steps):
                stepper.begin_batch()
            self._announce(batch[0])
            yield batch[0].samples
            if epoch.peeked:
                return
            self._loop.metrics.pause()
            if self._loop.stepper is not None:
                self._loop.stepper.end_batch(epoch.gradients_before)
            epoch.num_done += 1

    def _evaluate_on(self, epoch: Epoch, batches: Iterator[_Timed]) -> Iterator[Any]:
        """Yield the evaluation batches that have samples for this worker."""
        current = self._loop.batch
        weight = current.weight
        try:
            for batch in batches:
                epoch.skip_empty()
                current.weight = float(epoch.pop()[0].count)
                self._loop.location = f" in batch {epoch.num_yielded} of an evaluation"
                self._announce(batch[0])
                yield batch[0].samples
                self._loop.location = ""
                epoch.num_done += 1
            epoch.skip_empty()
            if self._loop.worker.num_workers > 1:  # a worker that evaluates alone would lose the others' samples
                self._loop.worker.flow.send_waypoint(f"has read its part of evaluation loader {self._loader}")
        finally:
            current.weight = weight
            self._loop.location = ""
