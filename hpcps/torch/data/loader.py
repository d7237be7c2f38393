"""``DistributedLoader``: a ``DataLoader`` over this worker's part of every global batch, sized by its throughput.

It checks the arguments and reads samples. Its ``BalancedBatchSampler`` chooses them; streams and files have none.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from typing import Any, Literal, cast

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, Dataset, IterableDataset, SequentialSampler, TensorDataset
from torch.utils.data._utils.pin_memory import pin_memory as pin_batch

from hpcps.datasets.files.dataset import FileDataset
from hpcps.datasets.files.table import Table, to_tensors
from hpcps.engine.device.devices import accelerator, cpu_default_device
from hpcps.errors import DataError
from hpcps.protocol.batch_messages import STREAM_SAMPLES
from hpcps.runtime.job import Job
from hpcps.torch.data.costs import Cost, SampleIndices, read_costs
from hpcps.torch.data.epochs import Batch, EpochRunner, Rows
from hpcps.torch.data.file_batches import FileBatches
from hpcps.torch.data.micro_batches import MicroBatcher, check_micro_batch, rows_of_parts
from hpcps.torch.data.orders import NUM_FILLERS, EpochSampler
from hpcps.torch.data.sampler import BalancedBatchSampler, JobSplitter
from hpcps.torch.data.samples import DatasetProbe, digest_samples, is_built_in, reads_like, without_bypass
from hpcps.torch.data.stream import Stream, StreamProbe, WatchedStream
from hpcps.worker.epoch import Epoch

__all__ = ["DistributedLoader"]


_PREFETCH_FACTOR = 2
"""The default of torch's DataLoader."""

_FORWARDED = ("multiprocessing_context", "prefetch_factor", "timeout")
_IGNORED = ("persistent_workers",)
"""DataLoader workers end with each epoch."""


class _TrueByDefault(int):
    """The default of ``shuffle``, which unlike an explicit True does not exclude a sampler."""

    def __repr__(self) -> str:
        return "True"


_SHUFFLE = cast(bool, _TrueByDefault(1))


class DistributedLoader(DataLoader[Any]):
    """A ``DataLoader`` that yields this worker's part of each global batch. It needs no ``DistributedSampler``.

    Each iteration is one epoch, in which every sample goes to exactly one worker. With ``heterogeneous``, local batch
    sizes follow the workers' throughput. All workers must create the same loaders in the same order.

    Args:
        dataset: a map-style dataset or a ``FileDataset``, the same on every worker; or an iterable one that yields the
            same samples on every worker, each of which reads all of it and keeps its own.
        global_batch: samples of one full step over all workers, at least 1. Optional with a ``batch_sampler``.
        job: the result of ``hpcps.init()``.
        shuffle: reshuffle every epoch from the job's seed; an evaluation loader shuffles the same way every time.
            Leave it out with a sampler.
        sampler: yields the indices of an epoch for all workers together, the same on every worker.
        batch_sampler: yields the global batches of an epoch, the same on every worker. Their sizes may vary.
        generator: its initial seed seeds the sampler and the DataLoader workers, together with the job's seed. It does
            not change the order of ``shuffle``.
        train: set it to False for evaluation: local batch sizes are then equal, and no step is expected.
        num_workers: DataLoader worker processes, or threads for a ``FileDataset``; 0 loads in the training loop.
        collate_fn: merges samples into a batch; torch's by default. For a ``FileDataset``, it gets the batch's dict.
        drop_last: drop the samples of an epoch that do not fill a global batch.
        pin_memory: return batches in pinned memory.
        worker_init_fn: called in each DataLoader worker with its id.
        cost: the compute cost of each sample in any unit, if samples differ: one number per sample; the key or index of
            such a field in a sample; a function of the sample; or a ``LearnedCost`` of those. With a function, key or
            index, every worker reads the whole dataset once at construction, so pass numbers for a large one. For a
            ``FileDataset``: the key of a number or of a sequence, whose length counts, or a function of a batch.
        rows: maps a batch to a dict of the ids that it will look up in each embedding table. The loader then reads one
            batch ahead, and prefetches those rows while the previous batch is computed.
        micro_batch: the most samples in one forward pass; it may differ between workers. The loader then yields
            ``MicroBatches`` in place of a batch, and a faster worker gets more of them. ``"auto"`` measures how many
            samples fit in the GPU's memory.
        check_samples: compare samples between the workers, and with a checkpoint's. Set it to False if a stream or a
            dataset class of yours is refused although it differs only by random augmentation.
        options: ``prefetch_factor``, ``timeout`` and ``multiprocessing_context``, as for ``DataLoader``.

    Raises:
        DataError: the dataset does not fit the other arguments, the batch is smaller than 1, or a cost is missing or
            out of range. During an epoch: the workers' samplers or streams differ.
        ValueError: options exclude each other, as in ``DataLoader``.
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
        global_batch: int | None = None,
        job: Job | None = None,
        *,
        shuffle: bool = _SHUFFLE,
        sampler: Iterable[int] | None = None,
        batch_sampler: Iterable[Sequence[int]] | None = None,
        generator: torch.Generator | None = None,
        train: bool = True,
        num_workers: int = 0,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        drop_last: bool = False,
        pin_memory: bool = False,
        worker_init_fn: Callable[[int], None] | None = None,
        cost: Cost | None = None,
        rows: Rows | None = None,
        micro_batch: int | Literal["auto"] | None = None,
        check_samples: bool = True,
        **options: Any,
    ) -> None:
        _check_options(options)
        job = _check_required(job, global_batch, batch_sampler)
        _check_exclusive(sampler, batch_sampler, shuffle=shuffle is not _SHUFFLE and shuffle, drop_last=drop_last)
        if micro_batch is not None:
            check_micro_batch(micro_batch, has_costs=cost is not None)
        self.dataset = dataset
        self.batch_size = global_batch
        self.drop_last = drop_last
        self.num_workers = num_workers
        self.collate_fn = collate_fn  # type: ignore[assignment]
        self.pin_memory = pin_memory
        self.worker_init_fn = worker_init_fn
        self._rows = rows if rows is None or micro_batch is None else partial(rows_of_parts, rows)
        self._micro = None if micro_batch is None else MicroBatcher(job, micro_batch, train=train)
        self._loop = job.loop
        self._train = train
        self._check_samples = check_samples
        self._splitter: JobSplitter | None = None
        self._files: FileBatches | None = None
        order: dict[str, Any] = {"sampler": sampler, "batch_sampler": batch_sampler, "generator": generator}
        if isinstance(dataset, FileDataset):
            _check_files(**order, worker_init_fn=worker_init_fn)
            self._open_files(dataset, shuffle=bool(shuffle), cost=cost)
        elif isinstance(dataset, IterableDataset) or not hasattr(dataset, "__getitem__"):
            has_indices = any(each is not None for each in (cost, sampler, batch_sampler))
            _check_stream(dataset, needs_indices=bool(num_workers or pin_memory or has_indices))
            self._open_stream(job)
        else:
            order |= self._open_indexed(job, shuffle=bool(shuffle), cost=cost, **order)
        if train and not check_samples:
            job.checkpoints.data.trust(job.loop.num_loaders - 1)
        self._add_attributes(options, **order, _dataset_kind=int(self._splitter is None))

    def _open_files(self, dataset: FileDataset, *, shuffle: bool, cost: Cost | None) -> None:
        size = int(cast(int, self.batch_size))
        self._files = FileBatches(
            dataset,
            self._loop,
            global_batch=size,
            train=self._train,
            shuffle=shuffle,
            drop_last=self.drop_last,
            cost=cost,
        )
        self._runner = self._files.runner

    def _open_stream(self, job: Job) -> None:
        size = cast(int, self.batch_size)
        self._index = job.loop.open_loader(STREAM_SAMPLES, size, trains=self._train)
        self._runner = EpochRunner(job.loop, self._index, global_batch=size, train=self._train)
        self._stream_probe = StreamProbe(cast(Iterable[Any], self.dataset))
        if self._train and self._check_samples:
            job.checkpoints.data.add_probe(self._index, self._stream_probe)

    def _open_indexed(
        self,
        job: Job,
        *,
        shuffle: bool,
        cost: Cost | None,
        sampler: Iterable[int] | None,
        batch_sampler: Iterable[Sequence[int]] | None,
        generator: torch.Generator | None,
    ) -> dict[str, Any]:
        """Open a map-style dataset, and return the loader's ``sampler`` and ``batch_sampler``."""
        dataset = self.dataset
        if generator is not None and shuffle and sampler is None and batch_sampler is None:
            job.loop.worker.notices.warn(
                "generator= does not change the order of shuffle=True, which follows --seed; to shuffle by it, pass"
                " sampler=RandomSampler(dataset, generator=generator)"
            )
        if batch_sampler is None:
            sampler = EpochSampler(_num_samples(dataset), shuffle=shuffle) if sampler is None else sampler
            batch_sampler = BatchSampler(sampler, int(cast(int, self.batch_size)), bool(self.drop_last))
        elif isinstance(batch_sampler, BalancedBatchSampler):
            batch_sampler = batch_sampler.batches
        self._splitter = JobSplitter(
            batch_sampler,
            job,
            global_batch=self.batch_size,
            train=self._train,
            seed=generator.initial_seed() if isinstance(generator, torch.Generator) else None,
            costs=read_costs(dataset, cost, _num_samples(dataset)) if cost is not None else None,
            digest_samples=partial(digest_samples, dataset),
        )
        self._runner = self._splitter.runner
        self._probe = DatasetProbe(dataset)
        if self._check_samples and self._train:
            job.checkpoints.data.add_probe(job.loop.num_loaders - 1, self._probe)
        if self._check_samples and job.num_workers > 1 and not is_built_in(dataset):
            self._probe.report(job.loop.client, loader=job.loop.num_loaders - 1)
        self._balanced = BalancedBatchSampler(batch_sampler, self._splitter)
        sampler = getattr(batch_sampler, "sampler", SequentialSampler(cast(Any, dataset)))  # the default is torch's
        return {"sampler": sampler, "batch_sampler": self._balanced}

    def _add_attributes(self, options: dict[str, Any], **values: Any) -> None:
        """Add the other attributes of a ``DataLoader``, except those that a subclass defines."""
        values |= {name: options[name] for name in _FORWARDED if name in options}
        if self.num_workers and values.get("prefetch_factor") is None:
            values["prefetch_factor"] = _PREFETCH_FACTOR
        for name, value in (vars(DataLoader(cast(Dataset[Any], ()))) | values).items():
            if not hasattr(self, name) or name in options:
                setattr(self, name, value)
        self._DataLoader__initialized = True  # from now on, DataLoader refuses changes that would have no effect

    @property
    def batch_index(self) -> int:
        """The number of the current batch in its epoch, from 0.

        When the job resumes in mid-epoch, it continues from the saved batch, whereas ``enumerate`` starts at 0 again.
        """
        return self._runner.batch_index

    def __len__(self) -> int:
        """Return the number of global batches in an epoch, which is the number of steps of every worker."""
        if self._splitter is not None:
            return len(self._balanced)
        if self._files is not None:
            return self._files.num_batches()
        try:
            full, tail = divmod(len(self.dataset), cast(int, self.batch_size))  # type: ignore[arg-type]
        except (TypeError, NotImplementedError) as error:
            name = type(self.dataset).__name__
            raise TypeError(f"a stream has no length: {name} is iterable-style; give it a __len__") from error
        return full + (tail > 0 and not self.drop_last)

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        """Yield this worker's batches of the next epoch."""
        if self._micro is None:
            if self._train:
                self._loop.metrics.micro_batch = 0
            yield from self._batches()
            return
        self._micro.begin_epoch()
        with closing(self._batches()) as batches:
            yield from map(self._micro.wrap, batches)

    def _batches(self) -> Generator[Any]:
        if self._files is not None:
            collate = self._in_parts(self._collate_columns)
            read_files = partial(self._files.read, collate=collate, num_threads=self.num_workers)
            yield from self._runner.run(read_files, lookahead=0, rows=self._rows)
        elif self._splitter is None:
            yield from self._runner.run(self._read_stream, lookahead=0, rows=self._rows)
        else:
            lookahead = (self.prefetch_factor or _PREFETCH_FACTOR) * self.num_workers
            read = self._read_with_torch if self.num_workers or self.pin_memory else self._read_here
            yield from self._splitter.iterate(read, lookahead=lookahead, rows=self._rows)

    def _in_parts(self, collate: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Let a function that makes a batch make the micro-batches instead, if the loader has any."""
        return collate if self._micro is None else partial(self._micro.cutter.cut, collate)

    def _collate_columns(self, table: Table) -> Any:
        collate_fn: Any = self.collate_fn
        batch = to_tensors(table) if collate_fn is None else collate_fn(to_tensors(table))
        return pin_batch(batch) if self.pin_memory and accelerator() else batch  # type: ignore[no-untyped-call]

    def _read_stream(self, epoch: Epoch) -> Iterator[Batch]:
        seeds = np.random.SeedSequence((self._loop.config.seed, self._index, epoch.number))
        size = cast(int, self.batch_size)
        samples = cast(Iterable[Any], self.dataset)
        is_shared = self._loop.worker.num_workers > 1
        watched = None
        if self._stream_probe.is_started or (is_shared and self._check_samples):
            samples = watched = WatchedStream(samples, size=size, start=self._loop.first_position(epoch))
            self._stream_probe.watch(watched, epoch.number)
        stream = Stream(samples, spare=NUM_FILLERS, seed=int(seeds.generate_state(1)[0]) if is_shared else None)
        collate = self._in_parts(partial(_collate_samples, self.collate_fn))
        return stream.read(self._loop, epoch, collate=collate, size=size, drop_last=self.drop_last, watched=watched)

    def _read_here(self, epoch: Epoch) -> Iterator[Batch]:
        fetch = self._in_parts(partial(_fetch, without_bypass(self.dataset), self.collate_fn))
        for indices in self._balanced.arrays():
            began_s = time.monotonic()
            yield fetch(indices), time.monotonic() - began_s

    def _read_with_torch(self, epoch: Epoch) -> Iterator[Batch]:
        assert self._splitter is not None
        # With its own generator the DataLoader consumes none of the script's, so a resumed epoch draws the same.
        seeds = self._splitter.source.script_seeds(epoch.number).generate_state(1 + self._loop.worker.worker_index)
        loader = DataLoader(
            without_bypass(self.dataset),
            batch_sampler=self._balanced,
            num_workers=self.num_workers,
            collate_fn=self._in_parts(partial(_collate_samples, self.collate_fn)),
            pin_memory=self.pin_memory,
            worker_init_fn=self._loop.wrap_worker_init(self.worker_init_fn),
            generator=torch.Generator().manual_seed(int(seeds[-1])),
            **{name: getattr(self, name) for name in _FORWARDED if self.num_workers},
        )
        with cpu_default_device():  # its generator is on the CPU
            batches = iter(loader)
        for batch in batches:
            yield batch, 0.0


def _fetch(dataset: Dataset[Any], collate_fn: Callable[[list[Any]], Any] | None, indices: SampleIndices) -> Any:
    if reads_like(dataset, TensorDataset) and collate_fn is None and indices[indices.argmin()] >= 0:
        chosen = torch.from_numpy(indices)
        return [tensor.index_select(0, chosen.to(tensor.device)) for tensor in dataset.tensors]
    get_many = getattr(dataset, "__getitems__", None)
    wanted = indices.tolist()
    samples = get_many(wanted) if get_many is not None else [dataset[index] for index in wanted]
    return _collate_samples(collate_fn, samples)


def _collate_samples(collate_fn: Callable[[list[Any]], Any] | None, samples: Any) -> Any:
    """Pass the samples to the script's collate function, or else to torch's. ``__getitems__`` may give any type."""
    return (torch.utils.data.default_collate if collate_fn is None else collate_fn)(samples)


def _num_samples(dataset: Any) -> int:
    if (num_samples := len(dataset)) == 0:
        raise DataError("cannot distribute an empty dataset; need at least one sample")
    return num_samples


def _check_options(options: Collection[str]) -> None:
    for name in options:
        if name not in (*_FORWARDED, *_IGNORED):
            hint = "; write global_batch, the samples of a step over all workers" if name == "batch_size" else ""
            raise TypeError(f"cannot make a DistributedLoader with {name!r}: there is no such option{hint}")


def _check_required(job: Job | None, global_batch: int | None, batch_sampler: object) -> Job:
    if job is None or (global_batch is None and batch_sampler is None):
        raise TypeError(
            f"cannot make a DistributedLoader without {'job' if job is None else 'global_batch'}; write"
            " DistributedLoader(dataset, global_batch, job) or DistributedLoader(dataset, job=job,"
            " batch_sampler=batches)"
        )
    if global_batch is not None and global_batch < 1:
        raise DataError(f"cannot use a global batch of {global_batch}; need at least 1")
    return job


def _check_exclusive(sampler: object, batch_sampler: object, *, shuffle: bool, drop_last: bool) -> None:
    given = {"sampler": sampler is not None, "shuffle=True": shuffle, "drop_last=True": drop_last}
    if batch_sampler is not None:
        first = "batch_sampler"
        others = [name for name, is_given in given.items() if is_given]
    else:
        first = "sampler"
        others = ["shuffle=True"] if sampler is not None and shuffle else []
    if others:
        raise ValueError(
            f"cannot make a DistributedLoader with {first} and {others[0]}: they are mutually exclusive; leave out"
            f" {others[0]}"
        )


def _check_files(**options: object) -> None:
    for name, value in options.items():
        if value is not None:
            raise DataError(
                f"cannot read a FileDataset with {name}=: threads read it in blocks, in an order that follows --seed;"
                f" leave out {name}"
            )


def _check_stream(dataset: object, *, needs_indices: bool) -> None:
    if not hasattr(dataset, "__iter__") or hasattr(dataset, "__next__"):
        raise DataError(
            f"cannot distribute a {type(dataset).__name__}: need a dataset with __len__ and __getitem__, or one that"
            " restarts at each __iter__"
        )
    if needs_indices:
        raise DataError(
            f"cannot distribute a {type(dataset).__name__} with these options: it is a stream, and samplers,"
            " num_workers, pin_memory and cost need a dataset with __len__ and __getitem__"
        )
