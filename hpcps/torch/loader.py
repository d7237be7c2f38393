"""``DistributedLoader``: this worker's part of every global batch, sized by its current throughput.

The coordinator assigns ranges of the epoch's permutation, so each sample goes to exactly one worker. If samples have
costs, a range belongs to a group, whose members select their samples from it by the same rule. All scripts see the same
number of training batches: a worker without samples in the last one gets filler samples of weight 0.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeAlias, cast

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset

from hpcps.errors import DataError
from hpcps.protocol.batch_messages import STREAM_SAMPLES, BatchAssignment
from hpcps.torch.costs import Cost, SampleIndices, read_costs
from hpcps.torch.devices import cpu_default_device
from hpcps.torch.hooks import StepHooks
from hpcps.torch.rng import WorkerRng
from hpcps.torch.samples import digest_samples, reads_like, without_bypass
from hpcps.torch.steps import Steps
from hpcps.torch.stream import Stream
from hpcps.worker.batch_work import BatchWork, SampleSelector
from hpcps.worker.current_batch import WorkerEpoch
from hpcps.worker.job import Job

__all__ = ["DistributedLoader"]

_Batch: TypeAlias = tuple[Any, float]
"""A batch, and the seconds that reading it took (0 if unknown)."""

_Rows: TypeAlias = Callable[[Any], Mapping[Any, torch.Tensor]]

_NUM_FILLERS = 2
"""Samples of weight 0 for a worker without any; BatchNorm needs two."""

_PREFETCH_FACTOR = 2
"""The default of torch's DataLoader."""


class DistributedLoader:
    """Iterates over this worker's part of each global batch. It replaces ``DataLoader`` and ``DistributedSampler``.

    Each iteration is one epoch, in which every sample goes to exactly one worker. With ``heterogeneous``, local batch
    sizes follow the workers' throughput. All workers must create the same loaders in the same order.

    Args:
        dataset: a map-style dataset, the same on every worker; or an iterable one that yields the same samples on every
            worker, each of which reads all of it and keeps its own.
        global_batch: samples of one full step over all workers, at least 1.
        job: the result of ``hpcps.init()``.
        shuffle: reshuffle every epoch from the job's seed; an evaluation loader shuffles the same way every time.
        train: set it to False for evaluation: local batch sizes are then equal, and no step is expected.
        num_workers: DataLoader worker processes; 0 loads in the main process.
        collate_fn: merges samples into a batch; torch's by default.
        drop_last: drop the samples of an epoch that do not fill a global batch.
        pin_memory: return batches in pinned memory.
        worker_init_fn: called in each DataLoader worker with its id.
        cost: the compute cost of each sample in any unit, if samples differ: one number per sample; the key or index of
            such a field in a sample; a function of the sample; or a ``LearnedCost`` of those. With a function, key or
            index, every worker reads the whole dataset once at construction, so pass numbers for a large one.
        rows: maps a batch to a dict of the ids that it will look up in each embedding table. The loader then reads one
            batch ahead, and prefetches those rows while the previous batch is computed.
        options: ``prefetch_factor``, ``timeout`` and ``multiprocessing_context``, as for ``DataLoader``.

    Raises:
        DataError: the dataset does not fit the other arguments, the batch is smaller than 1, or a cost is missing or
            out of range.
        TypeError: an option of ``DataLoader`` does not apply here.

    Example:
        train = ht.DistributedLoader(dataset, 256, job)
        test = ht.DistributedLoader(test_set, 1024, job, train=False)
        for epoch in job.epochs(3):
            for x, y in train:
                optimizer.zero_grad()
                torch.nn.functional.cross_entropy(model(x), y).backward()
                optimizer.step()
            correct = job.sum(sum(int((model(x).argmax(1) == y).sum()) for x, y in test))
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
        rows: _Rows | None = None,
        **options: Any,
    ) -> None:
        _check_options(options)
        self._is_stream = isinstance(dataset, IterableDataset) or not hasattr(dataset, "__getitem__")
        if self._is_stream and (not hasattr(dataset, "__iter__") or hasattr(dataset, "__next__")):
            raise DataError(
                f"cannot distribute a {type(dataset).__name__}: need a dataset with __len__ and __getitem__, or one"
                " that restarts at each __iter__"
            )
        if self._is_stream and (num_workers or pin_memory or cost is not None):
            raise DataError(
                f"cannot distribute a {type(dataset).__name__} with these options: it is a stream, and num_workers,"
                " pin_memory and cost need a dataset with __len__ and __getitem__"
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
        self._options = {name: options[name] for name in _FORWARDED if name in options}
        self._loop = job.loop
        self._shuffle = shuffle
        self._train = train
        self._num_samples = STREAM_SAMPLES if self._is_stream else len(dataset)  # type: ignore[arg-type]
        if self._num_samples == 0:
            raise DataError("cannot distribute an empty dataset; need at least one sample")
        self._costs = read_costs(dataset, cost, self._num_samples) if cost is not None else None
        self._selector = SampleSelector(job.loop.config.partition)
        self._num_used = self._num_samples - (self._num_samples % global_batch if drop_last else 0)
        if self._num_used == 0:
            raise DataError(
                f"cannot distribute {self._num_samples} samples in global batches of {global_batch} with drop_last:"
                " none is left; use a smaller batch"
            )
        self._loader = job.loop.open_loader(
            self._num_used,
            global_batch,
            trains=train,
            costs=self._costs.digest if self._costs is not None else "",
            num_features=self._costs.num_features if self._costs is not None else 0,
            samples=digest_samples(dataset) if job.num_workers > 1 else "",
        )
        self._epoch: WorkerEpoch | None = None
        """The latest one."""

    def __len__(self) -> int:
        """Return the number of global batches in an epoch, which is the number of steps of every worker."""
        if self._is_stream:
            raise TypeError(f"a stream has no length: {type(self.dataset).__name__} is iterable-style")
        full, tail = divmod(self._num_used, self.batch_size)
        min_size = self._loop.client.min_batch_size
        merges_tail = self._train and min_size > 1 and tail < min_size * self._loop.worker.num_workers
        return max(1, full + (tail > 0 and not merges_tail))

    def __iter__(self) -> Iterator[Any]:
        """Yield this worker's batches of the next epoch."""
        if any(hook.skips_epoch(self._loader) for hook in self._loop.hooks):
            return
        prefetch_factor = self._options.get("prefetch_factor") or _PREFETCH_FACTOR
        lookahead = prefetch_factor * self.num_workers + (self._rows is not None)
        epoch = self._epoch = self._loop.begin_epoch(self._loader, self._epoch, trains=self._train, lookahead=lookahead)
        if self._is_stream:
            batches = self._read(epoch, self._stream(epoch))
        else:
            batches = self._batches(self._samples(epoch), epoch.number)
        if self._rows is not None:
            batches = self._prefetching(batches, self._rows)
        try:
            yield from self._train_on(epoch, batches) if self._train else self._evaluate_on(epoch, batches)
        except GeneratorExit:
            self._loop.exit_loop(epoch)
            raise
        self._loop.end_epoch(epoch)

    def _hooks(self) -> Sequence[StepHooks]:
        steps = self._loop.stepper
        return steps.hooks if isinstance(steps, Steps) else ()

    def _prefetching(self, batches: Iterator[_Batch], rows: _Rows) -> Iterator[_Batch]:
        """Yield each batch after announcing the next one to the features."""
        following = next(batches, None)
        while following is not None:
            batch, following = following, next(batches, None)
            is_empty = following is None or (isinstance(following[0], tuple) and not following[0])
            if following is not None and not is_empty and (hooks := self._hooks()):
                keys = rows(following[0])
                for hook in hooks:
                    hook.prefetch(keys)
            yield batch

    def _train_on(self, epoch: WorkerEpoch, batches: Iterator[_Batch]) -> Iterator[Any]:
        """Yield the training batches, with this worker's own random streams."""
        worker, hooks = self._loop.worker, self._hooks()
        rng = WorkerRng(worker.worker_index) if worker.num_workers > 1 else None
        for hook in hooks:
            hook.begin_epoch(rng)
        try:
            yield from self._steps(epoch, batches)
        finally:
            peeked = self._loop.only_peeked(epoch)
            for hook in hooks if peeked else ():
                hook.cancel_epoch()
            if rng is not None:
                rng.rewind() if peeked else rng.resync()

    def _steps(self, epoch: WorkerEpoch, batches: Iterator[_Batch]) -> Iterator[Any]:
        """Yield the training batches, and make sure that each one ends with a step."""
        while True:
            stepper = self._loop.stepper
            for hook in self._hooks():
                hook.before_fetch()
            began_s, waited_s = time.monotonic(), epoch.waited_s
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
            yield batch[0]
            if epoch.peeked:  # another loop has restarted this epoch in the meantime, so restart here too
                yield from self
                return
            self._loop.metrics.pause()
            if self._loop.stepper is not None:
                self._loop.stepper.end_batch(epoch.gradients_before)
            epoch.num_done += 1

    def _evaluate_on(self, epoch: WorkerEpoch, batches: Iterator[_Batch]) -> Iterator[Any]:
        """Yield the evaluation batches that have samples for this worker."""
        current = self._loop.batch
        weight = current.weight
        try:
            for batch in batches:
                assignment, _ = epoch.pop()
                if assignment.count:
                    current.weight = float(assignment.count)
                    self._loop.location = f" in batch {epoch.num_yielded} of an evaluation"
                    yield batch[0]
                    self._loop.location = ""
                epoch.num_done += 1
        finally:
            current.weight, self._loop.location = weight, ""

    def _samples(self, epoch: WorkerEpoch) -> Iterator[SampleIndices]:
        """Yield the sample indices of each batch, requesting assignments ahead of their use."""
        ahead = self._loop.config.data.prefetch_steps
        permutation = self._permutation(epoch.number if self._train else 0)
        for _ in range(ahead):
            self._loop.request_assignment(epoch)
        while not (assignment := self._loop.take_assignment(epoch)).end:
            yield self._local_indices(epoch, assignment, permutation)
            self._loop.request_assignment(epoch)

    def _stream(self, epoch: WorkerEpoch) -> Stream:
        seed = int(self._seeds(epoch.number).generate_state(1)[0]) if self._loop.worker.num_workers > 1 else None
        return Stream(cast(Iterable[Any], self.dataset), spare=_NUM_FILLERS, seed=seed)

    def _read(self, epoch: WorkerEpoch, stream: Stream) -> Iterator[_Batch]:
        """Yield the batches of an iterable dataset, until it ends."""
        for _ in range(self._loop.config.data.prefetch_steps):
            self._loop.request_assignment(epoch)
        while True:
            planned = self._loop.take_assignment(epoch)
            began_s = time.monotonic()
            min_length = planned.batch_start + (self.batch_size if self.drop_last else 1)
            assignment, samples = stream.take(planned, through=min_length)
            if stream.ends_before(min_length - 1):
                self._loop.request_assignment(epoch, leaves_after=epoch.num_yielded + 1)
                return
            epoch.add(assignment, None)
            if self._train and not samples:
                samples = stream.spare
            yield _SkipEmpty(self.collate_fn)(samples), time.monotonic() - began_s
            self._loop.request_assignment(epoch)

    def _local_indices(
        self, epoch: WorkerEpoch, assignment: BatchAssignment, permutation: SampleIndices
    ) -> SampleIndices:
        """Return the indices of this worker's samples of a batch."""
        work, own = None, permutation[assignment.start : assignment.start + assignment.count]
        if self._costs is not None and assignment.fixed_s:
            group = permutation[assignment.start : assignment.start + assignment.group_count]
            costs = self._costs.of(group, assignment.cost_weights)
            assignment, mine = self._selector.select(assignment, costs)
            own = group[mine]
            work = BatchWork(own=float(costs[mine].sum()), group=float(costs.sum()), features=self._costs.sums(own))
        epoch.add(assignment, work)
        if self._train and not own.size:
            first = min(assignment.start, max(0, self._num_used - _NUM_FILLERS))
            own = permutation[first : first + _NUM_FILLERS]
        return own

    def _batches(self, samples: Iterator[SampleIndices], epoch: int) -> Iterator[_Batch]:
        dataset = without_bypass(self.dataset)
        if self.num_workers == 0 and not self.pin_memory:
            for indices in samples:
                began_s = time.monotonic()
                batch = self._fetch(dataset, indices) if indices.size else ()
                yield batch, time.monotonic() - began_s
            return
        # With its own generator the DataLoader consumes none of the script's, so a resumed epoch draws the same.
        seed = int(self._seeds(epoch).generate_state(1 + self._loop.worker.worker_index)[-1])
        init = self.worker_init_fn
        for hook in self._loop.hooks:
            init = hook.wrap_worker_init(init)
        loader = DataLoader(
            dataset,
            batch_sampler=_Sampler(samples),
            num_workers=self.num_workers,
            collate_fn=_SkipEmpty(self.collate_fn),
            pin_memory=self.pin_memory,
            worker_init_fn=init,
            generator=torch.Generator().manual_seed(seed),
            **self._options,
        )
        with cpu_default_device():  # its generator is on the CPU
            batches = iter(loader)
        for batch in batches:
            yield batch, 0.0

    def _fetch(self, dataset: Dataset[Any], indices: SampleIndices) -> Any:
        if reads_like(dataset, TensorDataset) and self.collate_fn is None:
            chosen = torch.from_numpy(indices)
            return [tensor.index_select(0, chosen.to(tensor.device)) for tensor in dataset.tensors]
        get_many = getattr(dataset, "__getitems__", None)
        wanted = indices.tolist()
        samples = get_many(wanted) if get_many is not None else [dataset[index] for index in wanted]
        return _SkipEmpty(self.collate_fn)(samples)

    def _permutation(self, epoch: int) -> SampleIndices:
        if not self._shuffle:
            return np.arange(self._num_samples)
        return np.random.Generator(np.random.PCG64(self._seeds(epoch))).permutation(self._num_samples)

    def _seeds(self, epoch: int) -> np.random.SeedSequence:
        return np.random.SeedSequence((self._loop.config.seed, self._loader, epoch))


_FORWARDED = ("multiprocessing_context", "prefetch_factor", "timeout")
_IGNORED = ("generator", "persistent_workers")
"""The job's seed sets the order, and DataLoader workers end with each epoch."""
_REPLACEMENTS = {
    "batch_size": "global_batch, the samples of a step over all workers",
    "sampler": "shuffle=False, with a dataset in the order that you want",
    "batch_sampler": "shuffle=False, with a dataset in the order that you want",
}


def _check_options(options: Collection[str]) -> None:
    for name in options:
        if name not in (*_FORWARDED, *_IGNORED):
            hint = f"; write {_REPLACEMENTS[name]}" if name in _REPLACEMENTS else ""
            raise TypeError(f"cannot make a DistributedLoader with {name!r}: there is no such option{hint}")


class _Sampler:
    """A batch sampler over arrays of sample indices."""

    def __init__(self, samples: Iterator[SampleIndices]) -> None:
        self._samples = samples

    def __iter__(self) -> Iterator[list[int]]:
        return (indices.tolist() for indices in self._samples)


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
