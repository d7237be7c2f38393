"""``MicroBatches``: what a ``DistributedLoader`` with ``micro_batch`` yields for each global batch.

A loop over it tells the training loop which micro-batch the script has. ``engine/gradient/group.py`` weights each
backward pass by that, and reduces during the last one.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from numbers import Integral
from typing import Any, Literal, TypeAlias

import torch

from hpcps.engine.device.devices import memory_meter
from hpcps.engine.step.steps import Steps
from hpcps.errors import DataError
from hpcps.policy.micro_batch import MicroBatchSearch, cut_micro_batches
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.runtime.job import Job
from hpcps.torch.data.epochs import Rows
from hpcps.worker.step_state import MicroBatch, Phase

__all__ = ["MicroBatches", "MicroBatcher", "Parts", "check_micro_batch", "rows_of_parts"]

logger = logging.getLogger(__name__)

_UNCUT = 1 << 62
"""A micro-batch size that leaves every local batch whole."""

Parts: TypeAlias = Sequence[tuple[int, Any]]
"""The sample count and the collated samples of each micro-batch."""


class MicroBatches:
    """This worker's micro-batches of one global batch. A ``DistributedLoader`` with ``micro_batch`` yields it.

    Loop over it, and call ``backward`` on each micro-batch's loss without dividing by their number. Afterwards
    ``p.grad`` is the gradient of the global batch. Workers differ in the number of micro-batches, so the optimizer's
    methods and collectives such as ``job.sum`` belong outside that loop.

    Attributes:
        num_samples: the number of samples in all of these micro-batches.

    Example:
        for step in ht.DistributedLoader(dataset, 256, job, micro_batch=2):
            optimizer.zero_grad()
            for x, y in step:
                torch.nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
    """

    def __init__(self, parts: Parts, run: Callable[[Parts], Iterator[Any]]) -> None:
        self.num_samples = sum(size for size, _ in parts)
        self._parts = parts
        self._run = run

    def __len__(self) -> int:
        """Return the number of micro-batches, which differs between workers."""
        return len(self._parts)

    def __iter__(self) -> Iterator[Any]:
        """Yield the micro-batches. A script may loop over them more than once."""
        return self._run(self._parts)


class Cutter:
    """Splits local batches by the current micro-batch size."""

    def __init__(self, *, is_shared: bool) -> None:
        self._sizes = torch.ones(2, dtype=torch.int64, device="cpu")
        if is_shared:  # DataLoader worker processes then see changes
            self._sizes.share_memory_()  # type: ignore[no-untyped-call]

    def resize(self, size: int, *, min_size: int) -> None:
        """Set the arguments of `cut_micro_batches` for the batches that are read from now on."""
        self._sizes[0] = size
        self._sizes[1] = min_size

    def cut(self, collate: Callable[[Any], Any], samples: Any) -> Parts:
        """Collate each micro-batch of some samples by itself, so that it is padded to its own longest sample."""
        size, min_size = self._sizes.tolist()
        parts = (samples[each] for each in cut_micro_batches(len(samples), size, min_size=min_size))
        return [(len(part), collate(part)) for part in parts]


class MicroBatcher:
    """The micro-batches of one loader.

    Args:
        job: the job.
        size: the most samples in a micro-batch; "auto": as many as fit in the device's memory.
        train: False for evaluation.
    """

    def __init__(self, job: Job, size: int | Literal["auto"], *, train: bool) -> None:
        self.cutter = Cutter(is_shared=size == "auto")
        self._job = job
        self._loop = job.loop
        self._train = train
        self._size = size if size == "auto" else int(size)
        self._search = MicroBatchSearch()
        self._meter: Callable[[], tuple[int, int] | None] | None = None

    def begin_epoch(self) -> None:
        """Set the size, now that the script has made its model and optimizer."""
        if self._size == "auto" and self._meter is None:
            steps = self._loop.stepper
            params = steps.gradients.reducer.params if isinstance(steps, Steps) else ()
            self._meter = memory_meter(str(params[0].device) if params else self._job.device)
            if self._meter() is None:
                self._size = _UNCUT
                logger.info('micro_batch="auto" does not split the local batch: it can measure only GPU memory')
        self._resize()

    def wrap(self, parts: Parts) -> MicroBatches:
        """Return the micro-batches of the current batch."""
        assignment = self._loop.batch.assignment
        if self._train:
            return MicroBatches(parts, lambda each: self._train_on(each, assignment))
        return MicroBatches(parts, self._evaluate_on)

    @property
    def _current_size(self) -> int:
        if self._size != "auto":
            return self._size
        return max(self._search.size, 2 * self._loop.client.min_batch_size - 1)  # no remainder need be smaller

    def _resize(self) -> None:
        self.cutter.resize(self._current_size, min_size=self._loop.client.min_batch_size if self._train else 1)
        if self._train:
            self._loop.metrics.micro_batch = 0 if self._size == _UNCUT else self._current_size

    def _train_on(self, parts: Parts, assignment: BatchAssignment | None) -> Iterator[Any]:
        batch = self._loop.batch
        steps = self._loop.stepper
        if assignment is None or batch.assignment is not assignment or batch.is_stale or not isinstance(steps, Steps):
            yield from self._untracked(parts)
            return
        loop = steps.micro_loops.begin()
        num_gradients = steps.num_gradients
        # The first step allocates the optimizer's state.
        with self._measuring(parts) if steps.num_steps else nullcontext():
            try:
                for index, (size, samples) in enumerate(parts):
                    batch.set_micro(MicroBatch(loop, index, size if assignment.count else 0, index == len(parts) - 1))
                    yield samples
                    if index == 0:
                        batch.has_untracked = steps.num_gradients == num_gradients
            finally:
                if batch.assignment is assignment:
                    batch.set_micro(None)
                    if steps.gradients.state.phase is Phase.LOCAL and not steps.is_closed:
                        steps.gradients.expose_local()  # the script may have skipped the last pass
        steps.micro_loops.end()

    def _untracked(self, parts: Parts) -> Iterator[Any]:
        """Yield micro-batches that the script has kept beyond their step, or got before it had an optimizer."""
        batch = self._loop.batch
        before = batch.has_untracked
        batch.has_untracked = True
        try:
            yield from (samples for _, samples in parts)
        finally:
            batch.has_untracked = before

    def _evaluate_on(self, parts: Parts) -> Iterator[Any]:
        batch = self._loop.batch
        weight = batch.weight
        try:
            with self._measuring(parts):
                for size, samples in parts:
                    batch.weight = float(size)
                    yield samples
        finally:
            batch.weight = weight

    @contextmanager
    def _measuring(self, parts: Parts) -> Iterator[None]:
        """Let the search see the memory of a loop over micro-batches, if that computes what the loader is for."""
        if self._size != "auto" or self._meter is None or self._search.is_done:
            yield
            return
        steps = self._loop.stepper
        num_gradients = steps.num_gradients if steps is not None else 0
        self._meter()  # resets the peak to the memory in use
        resident = self._meter()
        yield
        peak = self._meter()
        if resident is None or peak is None or (self._train and steps and steps.num_gradients == num_gradients):
            return
        sizes = [size for size, _ in parts]
        before = self._current_size
        self._search.decide(
            ran=max(sizes), local_batch=sum(sizes), resident_bytes=resident[0], peak_bytes=peak[0], total_bytes=peak[1]
        )
        if self._current_size != before:
            logger.info("micro-batches have %d samples from now on", self._current_size)
            self._resize()


def check_micro_batch(size: object, *, has_costs: bool) -> None:
    """Raise `DataError` unless ``size`` is a valid ``micro_batch``."""
    if isinstance(size, str) and size == "auto":
        if has_costs:
            raise DataError(
                'cannot use micro_batch="auto" with cost=: the memory of a sample varies; pass the number of the'
                " largest samples that fit, as in micro_batch=2"
            )
    elif isinstance(size, bool) or not isinstance(size, Integral) or int(size) < 1:
        raise DataError(f'cannot use micro_batch={size!r}; need a whole number of at least 1, or "auto"')


def rows_of_parts(rows: Rows, parts: Parts) -> dict[Any, torch.Tensor]:
    """Return the ids that all micro-batches will look up in each embedding table."""
    ids = defaultdict(list)
    for _, samples in parts:
        for table, each in rows(samples).items():
            ids[table].append(torch.as_tensor(each).reshape(-1))
    return {table: torch.cat(each) for table, each in ids.items()}
