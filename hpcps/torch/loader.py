"""``DistributedLoader``: this worker's part of every batch, sized by what it can do now.

The coordinator hands out ranges of the epoch's permutation; each sample of an epoch goes to exactly one
worker. Where samples have costs the range is the group's, and its members find their own samples in it by the same
rule. All scripts see the same number of batches to train on: where a last one has no samples for a worker, it gets any
others, which weigh nothing.
"""

from __future__ import annotations

import atexit
import ctypes
import functools
import os
import signal
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from multiprocessing.sharedctypes import RawValue
from typing import Any, TypeAlias, cast

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset

from hpcps.embedding.modules import ServerTable
from hpcps.errors import DataError
from hpcps.torch.costs import Cost, Numbers, read_costs
from hpcps.torch.devices import on_host
from hpcps.torch.rng import WorkerRng
from hpcps.torch.samples import digest_samples, reads_like, without_bypass
from hpcps.torch.steps import Steps
from hpcps.torch.stream import Stream
from hpcps.worker.batch_work import BatchWork, TakePart
from hpcps.worker.interfaces import STREAM_SAMPLES, BatchAssignment, Epoch
from hpcps.worker.job import Job

__all__ = ["DistributedLoader"]

_Batch: TypeAlias = tuple[Any, float]
"""A batch, and the seconds that reading it took (0: not known)."""

_Epoch: TypeAlias = Epoch[BatchWork | None]

_WEIGHTLESS = 2
"""Samples of a worker for which there are none; BatchNorm needs two."""

_LOADED_AHEAD = 2
"""Batches that torch's loader lets each loading process load ahead."""


class DistributedLoader:
    """Iterate over this worker's batches of the job's current epoch.

    Args:
        dataset: map-style, the same on every worker; or a stream that yields the same samples on every worker, which
            reads all of it and keeps its own.
        global_batch: samples of one full step over all workers, at least 1.
        job: the job.
        shuffle: a new order every epoch, from the job's seed, in evaluation always the same; off: the dataset's order.
        train: the batches are trained on; off: shares stay equal and no step is owed (evaluation).
        num_workers: loading processes, 0 for none.
        collate_fn: joins samples into a batch, torch's own by default.
        drop_last: leave out the samples of an epoch that do not fill a global batch.
        pin_memory: give batches in memory that a GPU copies from more quickly.
        worker_init_fn: called in each loading process with its number.
        options: ``prefetch_factor``, ``timeout`` and ``multiprocessing_context`` are torch's.
        cost: what each sample costs, where that differs, in any unit: one number a sample; the key, or the place, of
            such a column in the samples; a function of the sample; or ``LearnedCost`` of such. A function, a key or a
            place reads every sample once on every worker when the loader is made: for a big dataset pass numbers.
        rows: tells from a batch which ids it will look up, by embedding table: their rows then come while the batch
            before is computed, for which the loader reads one batch ahead.

    Raises:
        DataError: the dataset does not fit the other arguments, the batch is smaller than 1, or a cost is missing or
            out of range.
        TypeError: an option that ``torch.utils.data.DataLoader`` has means nothing here.
    """

    def __init__(
        self,
        dataset: Dataset[Any],
        global_batch: int,
        job: Job,
        *,
        shuffle: bool = True,
        train: bool = True,
        num_workers: int = 0,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        drop_last: bool = False,
        pin_memory: bool = False,
        worker_init_fn: Callable[[int], None] | None = None,
        cost: Cost | None = None,
        rows: Callable[[Any], Mapping[ServerTable, torch.Tensor]] | None = None,
        **options: Any,
    ) -> None:
        _check_options(options)
        self._is_stream = isinstance(dataset, IterableDataset) or not hasattr(dataset, "__getitem__")
        if self._is_stream and (not hasattr(dataset, "__iter__") or hasattr(dataset, "__next__")):
            raise DataError(
                f"cannot share out a {type(dataset).__name__}: need a dataset with __len__ and __getitem__, or one that"
                " begins anew at each __iter__"
            )
        if self._is_stream and (num_workers or pin_memory or cost is not None):
            raise DataError(
                f"cannot share out a {type(dataset).__name__} so: it is a stream, and num_workers, pin_memory and cost"
                " need a dataset with __len__ and __getitem__"
            )
        if global_batch < 1:
            raise DataError(f"cannot use a global batch of {global_batch}; need at least 1")
        self.dataset = dataset
        self.batch_size = global_batch
        self.drop_last = drop_last
        self.num_workers = num_workers
        self.collate_fn = collate_fn
        self.pin_memory = pin_memory
        self.worker_init_fn = worker_init_fn
        self._rows = rows
        self._options = {name: options[name] for name in _PASSED if name in options}
        self._loop = job.loop
        self._shuffle = shuffle
        self._train = train
        self._num_samples = STREAM_SAMPLES if self._is_stream else len(dataset)  # type: ignore[arg-type]
        if self._num_samples == 0:
            raise DataError("cannot share out an empty dataset; need at least one sample")
        self._costs = read_costs(dataset, cost, self._num_samples) if cost is not None else None
        self._take_part = TakePart(job.loop.config.partition)
        self._num_used = self._num_samples - (self._num_samples % global_batch if drop_last else 0)
        if self._num_used == 0:
            raise DataError(
                f"cannot share out {self._num_samples} samples in global batches of {global_batch} with drop_last: none"
                " is left; use a smaller batch"
            )
        self._loader = job.loop.open_loader(
            self._num_used,
            global_batch,
            trains=train,
            costs=self._costs.digest if self._costs is not None else "",
            num_features=self._costs.num_features if self._costs is not None else 0,
            samples=digest_samples(dataset) if job.num_workers > 1 else "",
        )
        self._epoch: _Epoch | None = None
        """The newest."""

    def __len__(self) -> int:
        """Global batches of an epoch, and so the steps of every worker."""
        if self._is_stream:
            raise TypeError(f"a stream has no length: {type(self.dataset).__name__} is iterable-style")
        whole, tail = divmod(self._num_used, self.batch_size)
        joins = (
            self._train
            and self._loop.client.min_share > 1
            and tail < self._loop.client.min_share * self._loop.num_workers
        )
        return max(1, whole + (tail > 0 and not joins))

    def __iter__(self) -> Iterator[Any]:
        if self._loop.skips(self._loader):
            return
        held = (self._options.get("prefetch_factor") or _LOADED_AHEAD) * self.num_workers + (self._rows is not None)
        epoch = self._epoch = self._loop.begin_epoch(self._loader, self._epoch, trains=self._train, held=held)
        if self._is_stream:
            batches = self._read(epoch, self._stream(epoch))
        else:
            batches = self._batches(self._samples(epoch), epoch.number)
        if self._rows is not None:
            batches = self._with_rows(batches, self._rows)
        try:
            yield from self._train_on(epoch, batches) if self._train else self._look_at(epoch, batches)
        except GeneratorExit:
            self._loop.leave_loop(epoch)
            raise
        self._loop.end_epoch(epoch)

    def _with_rows(
        self, batches: Iterator[_Batch], rows: Callable[[Any], Mapping[ServerTable, torch.Tensor]]
    ) -> Iterator[_Batch]:
        """The batches, each once the rows of the next one are asked for."""
        following = next(batches, None)
        while following is not None:
            batch, following = following, next(batches, None)
            steps = self._loop.stepper
            is_empty = following is None or (isinstance(following[0], tuple) and not following[0])
            if following is not None and not is_empty and isinstance(steps, Steps):
                steps.expect_rows(rows(following[0]))
            yield batch

    def _train_on(self, epoch: _Epoch, batches: Iterator[_Batch]) -> Iterator[Any]:
        """The batches of the script, each with a step at its end."""
        noise = WorkerRng(self._loop.worker_index) if self._loop.num_workers > 1 else None
        steps = self._loop.stepper
        if isinstance(steps, Steps):
            steps.rng_state.begin(noise)
        try:
            yield from self._steps(epoch, batches)
        finally:
            looks = self._loop.only_looks(epoch)
            if isinstance(steps, Steps) and looks:
                steps.rng_state.forget()
            if noise is not None:
                noise.forget() if looks else noise.join()

    def _steps(self, epoch: _Epoch, batches: Iterator[_Batch]) -> Iterator[Any]:
        while True:
            stepper = self._loop.stepper
            if isinstance(stepper, Steps) and self._loop.checkpoints.dir:
                stepper.rng_state.note()
            began_s, waited_s = time.monotonic(), epoch.waited_s
            batch = next(batches, None)
            if batch is None:
                return
            if stepper is None and not epoch.has_samples:
                epoch.skip()
                continue
            fetch_s = batch[1] or time.monotonic() - began_s - (epoch.waited_s - waited_s)
            order, work = epoch.give()
            self._loop.begin_batch(epoch, order, fetch_s=fetch_s if order.count else 0.0, work=work)
            epoch.uses = stepper.num_uses if stepper is not None else 0
            yield batch[0]
            if epoch.looked:  # another loop came between, which had the first batch again: so does this one
                yield from self
                return
            self._loop.metrics.pause()
            if self._loop.stepper is not None:
                self._loop.stepper.end_batch(epoch.uses)
            epoch.done += 1

    def _look_at(self, epoch: _Epoch, batches: Iterator[_Batch]) -> Iterator[Any]:
        """This worker's parts of the batches that have any; no step is owed."""
        metrics = self._loop.metrics
        weight = metrics.batch_weight
        try:
            for batch in batches:
                order, _ = epoch.give()
                if order.count:
                    metrics.batch_weight = float(order.count)
                    self._loop.place = f" in batch {epoch.given} of an evaluation"
                    yield batch[0]
                    self._loop.place = ""
                epoch.done += 1
        finally:
            metrics.batch_weight, self._loop.place = weight, ""

    def _samples(self, epoch: _Epoch) -> Iterator[Numbers]:
        """Sample numbers of each batch of the epoch, asked for ahead of use."""
        ahead = self._loop.config.data.prefetch_steps
        permutation = self._permutation(epoch.number if self._train else 0)
        for _ in range(ahead):
            self._loop.request_assignment(epoch)
        while not (order := self._loop.take_assignment(epoch)).end:
            yield self._part(epoch, order, permutation)
            self._loop.request_assignment(epoch)

    def _stream(self, epoch: _Epoch) -> Stream:
        seed = int(self._seeds(epoch.number).generate_state(1)[0]) if self._loop.num_workers > 1 else None
        return Stream(cast(Iterable[Any], self.dataset), spare=_WEIGHTLESS, seed=seed)

    def _read(self, epoch: _Epoch, stream: Stream) -> Iterator[_Batch]:
        """The batches of an epoch whose end is where the stream ends."""
        for _ in range(self._loop.config.data.prefetch_steps):
            self._loop.request_assignment(epoch)
        while True:
            whole = self._loop.take_assignment(epoch)
            began_s = time.monotonic()
            least = whole.batch_start + (self.batch_size if self.drop_last else 1)
            order, samples = stream.take(whole, through=least)
            if stream.ends_before(least - 1):
                self._loop.request_assignment(epoch, leaves_after=epoch.given + 1)
                return
            epoch.add(order, None)
            if self._train and not samples:
                samples = stream.spare
            yield _SkipEmpty(self.collate_fn)(samples), time.monotonic() - began_s
            self._loop.request_assignment(epoch)

    def _part(self, epoch: _Epoch, order: BatchAssignment, permutation: Numbers) -> Numbers:
        """The numbers of this worker's samples of a batch."""
        work, own = None, permutation[order.start : order.start + order.count]
        if self._costs is not None and order.fixed_s:
            group = permutation[order.start : order.start + order.group_count]
            costs = self._costs.of(group, order.cost_weights)
            order, mine = self._take_part.find(order, costs)
            own = group[mine]
            work = BatchWork(own=float(costs[mine].sum()), group=float(costs.sum()), features=self._costs.sums(own))
        epoch.add(order, work)
        if self._train and not own.size:
            first = min(order.start, max(0, self._num_used - _WEIGHTLESS))
            own = permutation[first : first + _WEIGHTLESS]
        return own

    def _batches(self, samples: Iterator[Numbers], epoch: int) -> Iterator[_Batch]:
        dataset = without_bypass(self.dataset)
        if self.num_workers == 0 and not self.pin_memory:
            for numbers in samples:
                began_s = time.monotonic()
                batch = self._fetch(dataset, numbers) if numbers.size else ()
                yield batch, time.monotonic() - began_s
            return
        # with a generator of its own it draws nothing of the script's: an epoch that goes on draws the same
        seed = int(self._seeds(epoch).generate_state(1 + self._loop.worker_index)[-1])
        loader = DataLoader(
            dataset,
            batch_sampler=_Sampler(samples),
            num_workers=self.num_workers,
            collate_fn=_SkipEmpty(self.collate_fn),
            pin_memory=self.pin_memory,
            worker_init_fn=_Begin(self.worker_init_fn) if self._loop.checkpoints.dir else self.worker_init_fn,
            generator=torch.Generator().manual_seed(seed),
            **self._options,
        )
        with on_host():  # where its generator is
            batches = iter(loader)
        for batch in batches:
            yield batch, 0.0

    def _fetch(self, dataset: Dataset[Any], numbers: Numbers) -> Any:
        if reads_like(dataset, TensorDataset) and self.collate_fn is None:
            chosen = torch.from_numpy(numbers)
            return [tensor.index_select(0, chosen.to(tensor.device)) for tensor in dataset.tensors]
        get_many = getattr(dataset, "__getitems__", None)
        wanted = numbers.tolist()
        samples = get_many(wanted) if get_many is not None else [dataset[number] for number in wanted]
        return _SkipEmpty(self.collate_fn)(samples)

    def _permutation(self, epoch: int) -> Numbers:
        if not self._shuffle:
            return np.arange(self._num_samples)
        return np.random.Generator(np.random.PCG64(self._seeds(epoch))).permutation(self._num_samples)

    def _seeds(self, epoch: int) -> np.random.SeedSequence:
        return np.random.SeedSequence((self._loop.config.seed, self._loader, epoch))


_PASSED = ("multiprocessing_context", "prefetch_factor", "timeout")
_NEEDLESS = ("generator", "persistent_workers")
"""The job's seed makes the order, and loading processes end with each epoch."""
_INSTEAD = {
    "batch_size": "global_batch, the samples of a step over all workers",
    "sampler": "shuffle=False, with a dataset in the order that you want",
    "batch_sampler": "shuffle=False, with a dataset in the order that you want",
}


def _check_options(options: Collection[str]) -> None:
    for name in options:
        if name not in (*_PASSED, *_NEEDLESS):
            hint = f"; write {_INSTEAD[name]}" if name in _INSTEAD else ""
            raise TypeError(f"cannot make a DistributedLoader with {name!r}: there is no such option{hint}")


class _Sampler:
    """Batches of sample numbers, for torch's loader."""

    def __init__(self, samples: Iterator[Numbers]) -> None:
        self._samples = samples

    def __iter__(self) -> Iterator[list[int]]:
        return (numbers.tolist() for numbers in self._samples)


@functools.cache
def _rank_exits() -> Any:
    """True, also in loading processes, once this one is about to end its children by TERM and to wait for them."""
    exits = RawValue(ctypes.c_bool)
    atexit.register(setattr, exits, "value", True)  # registered after multiprocessing's own, so called before it
    return exits


class _Begin:
    """What a loading process begins with: the first TERM does not end it, for its rank, which had that too, needs the
    samples of the steps before all is saved. That of its rank does.
    """

    def __init__(self, then: Callable[[int], None] | None) -> None:
        self._then = then
        self._rank_exits = _rank_exits()

    def __call__(self, number: int) -> None:
        signal.signal(signal.SIGTERM, self._on_term)
        if self._then is not None:
            self._then(number)

    def _on_term(self, *_: object) -> None:
        if self._rank_exits.value:
            os._exit(0)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


class _SkipEmpty:
    """A collate function that lets an empty batch through."""

    def __init__(self, collate_fn: Callable[[list[Any]], Any] | None) -> None:
        self._collate_fn = collate_fn

    def __call__(self, samples: Sequence[Any]) -> Any:
        if not len(samples):
            return ()
        if self._collate_fn is not None:
            return self._collate_fn(list(samples))
        return torch.utils.data.default_collate(list(samples))
