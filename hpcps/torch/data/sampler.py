"""``BalancedBatchSampler``: this worker's part of each global batch, for a ``DataLoader``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any, TypeVar

from torch.utils.data import DataLoader, Dataset, Sampler

from hpcps.errors import DataError
from hpcps.runtime.job import Job
from hpcps.torch.data.costs import SampleIndices
from hpcps.torch.data.dataset_probe import DatasetProbe
from hpcps.torch.data.epochs import Batch
from hpcps.torch.data.splitter import ONE_TO_ONE, JobSplitter
from hpcps.torch.device.rng import read_random, write_random
from hpcps.worker.epoch import Epoch

__all__ = ["BalancedBatchSampler"]

_Batch = TypeVar("_Batch")


class BalancedBatchSampler(Sampler[list[int]]):
    """A batch sampler that splits each global batch by the workers' throughput.

    Use it with a ``DataLoader`` class of your own, and loop over ``sampler.iterate(loader)``. Otherwise use
    ``DistributedLoader``, which has this sampler built in. All workers must create their samplers in the same order.

    Args:
        batches: yields the global batches of an epoch as lists of indices, the same on every worker. Sizes may vary.
        job: the result of ``hpcps.init()``; ``DistributedLoader`` passes its own splitter.
        global_batch: the global batch size that balancing plans for; by default the size of the largest batch.
        train: set it to False for evaluation: local batch sizes are then equal, and no step is expected.

    Attributes:
        batches: as passed. Its attributes, such as ``set_epoch``, are also those of the sampler.

    Raises:
        DataError: ``batches`` already splits the samples between replicas, or differs between workers.

    Example:
        batches = torch.utils.data.BatchSampler(torch.utils.data.RandomSampler(dataset), 256, drop_last=False)
        sampler = ht.BalancedBatchSampler(batches, job)
        loader = torch.utils.data.DataLoader(dataset, batch_sampler=sampler)
        for epoch in job.epochs(3):
            for x, y in sampler.iterate(loader):
                optimizer.zero_grad()
                torch.nn.functional.cross_entropy(model(x), y).backward()
                optimizer.step()
    """

    def __init__(
        self,
        batches: Iterable[Sequence[int]],
        job: Job | JobSplitter,
        *,
        global_batch: int | None = None,
        train: bool = True,
    ) -> None:
        self.batches = batches
        self._job = job if isinstance(job, Job) else None
        self._splitter = (
            JobSplitter(batches, job, global_batch=global_batch, train=train) if isinstance(job, Job) else job
        )
        dataset = getattr(getattr(batches, "sampler", None), "data_source", None)
        if isinstance(job, Job) and train and isinstance(dataset, Dataset):
            self._probe = DatasetProbe(dataset)  # by which a resumed job recognizes its data
            job.checkpoints.data.add_probe(job.loop.num_loaders - 1, self._probe)

    def __iter__(self) -> Iterator[list[int]]:
        return (indices.tolist() for indices in self._splitter.arrays())

    def __len__(self) -> int:
        """Return the number of global batches in an epoch."""
        return self._splitter.num_batches()

    def __getattr__(self, name: str) -> Any:
        """Forward ``set_epoch``, ``sampler``, ``batch_size`` and the like, which frameworks look for."""
        if name == "batches" or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.batches, name)

    @property
    def batch_index(self) -> int:
        """The number of the current batch of `iterate` in its epoch, from 0, also when the job resumes in mid-epoch."""
        return self._splitter.runner.batch_index

    def arrays(self) -> Iterator[SampleIndices]:
        """Like iterating over the sampler, but yield numpy arrays, which are faster for indexing a tensor."""
        return self._splitter.arrays()

    def iterate(self, loader: Iterable[_Batch], *, lookahead: int | None = None) -> Iterator[_Batch]:
        """Yield one epoch of a loader's batches, and tell the job which one the script is working on.

        Args:
            loader: makes one batch of each list of indices from this sampler, in order.
            lookahead: batches that it prefetches; by default its ``num_workers`` times its ``prefetch_factor``.

        Raises:
            DataError: the loader drops, merges or reorders batches, or prefetches more.
        """
        if isinstance(loader, DataLoader):
            self._check(loader)
        if lookahead is None:
            lookahead = getattr(loader, "num_workers", 0) * (getattr(loader, "prefetch_factor", None) or 2)
        return self._splitter.iterate(partial(self._read, loader), lookahead=lookahead)

    def _check(self, loader: DataLoader[Any]) -> None:
        if loader.num_workers and not getattr(loader, "in_order", True):
            raise DataError(
                "cannot weight the batches of the loader: it has in_order=False, need them in order; write"
                " in_order=True"
            )
        if loader.sampler is self and loader.batch_size is not None:
            raise DataError(
                "cannot weight the batches of the loader: the BalancedBatchSampler is its sampler, need it as its"
                f" batch_sampler; {ONE_TO_ONE}"
            )

    def _read(self, loader: Iterable[Any], epoch: Epoch) -> Iterator[Batch]:
        restored = read_random() if epoch.first_index else None
        if isinstance(loader, DataLoader) and self._job is not None:
            own_init = loader.worker_init_fn
            loader.worker_init_fn = self._job.loop.wrap_worker_init(own_init)
            try:
                batches: Iterator[Any] = iter(loader)
            finally:
                loader.worker_init_fn = own_init
        else:
            batches = iter(loader)
        if restored is not None:  # a DataLoader has drawn its seed, which the earlier attempt did before batch 0
            write_random(restored)
        for batch in batches:
            yield batch, 0.0
