"""``BalancedBatchSampler``: this worker's part of each global batch, for a ``DataLoader``."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import KW_ONLY, InitVar, dataclass, field
from functools import partial
from typing import Any, TypeVar

from msgspec.structs import replace
from torch.utils.data import DataLoader, Dataset, Sampler

from hpcps.core.config import MAX_PLAN_BATCHES
from hpcps.engine.device.rng import read_random, write_random
from hpcps.errors import DataError
from hpcps.policy.assign import assign_samples
from hpcps.protocol.batch_messages import STREAM_SAMPLES, BatchAssignment
from hpcps.protocol.order_messages import OrderDigest
from hpcps.runtime.job import Job
from hpcps.torch.data.costs import SampleCosts, SampleIndices
from hpcps.torch.data.epochs import Batch, EpochRunner, Reader, Rows
from hpcps.torch.data.orders import NUM_FILLERS, DrawnOrder, Order, OrderSource
from hpcps.torch.data.samples import DatasetProbe
from hpcps.worker.epoch import BatchWork, Epoch

__all__ = ["BalancedBatchSampler", "JobSplitter"]

_Batch = TypeVar("_Batch")

ONE_TO_ONE = "write loader = DataLoader(dataset, batch_sampler=sampler), and filter or merge batches inside the loop"
"""The remedy for a loader whose batches are not those of the sampler."""

_MARGIN_BATCHES = 2 * MAX_PLAN_BATCHES
"""Batches that are drawn beyond the prefetched ones: the coordinator must know of a short last batch to merge it."""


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


# ``JobSplitter``: splits global batches as the coordinator assigns them, in jobs with a ``DistributedOptimizer``.
#
# Each position of an epoch's order goes to exactly one worker. If samples have costs, a range belongs to a group, whose
# members select their samples from it by the same rule. All scripts see the same number of training batches: a worker
# without samples in one gets filler samples of weight 0.
#
# A loader reads indices before the script gets their batch, so the splitter yields them only within `iterate`, which
# sees both moments. It refuses loaders with which a batch would get the weight of another one.


@dataclass(slots=True)
class _Reading:
    """One loader's pass over the splitter."""

    epoch: Epoch
    order: Order
    lookahead: int
    thread: int = field(default_factory=threading.get_ident)
    num_sampled: int = 0
    """Lists of indices that the loader has taken."""
    num_loaded: int = 0
    """Batches that it has returned."""
    has_ended: bool = False


@dataclass(eq=False, repr=False)
class JobSplitter:
    """The `Splitter` of one loader of a job. All workers must create the same ones in the same order.

    Args:
        batches: yields an epoch's global batches.
        job: the job.
        global_batch: the size that local batch sizes are chosen for; None: that of the largest batch.
        train: False for evaluation.
        seed: the seed of the script's ``generator``, if it passed one.
        costs: the costs of the dataset's samples, if they differ.
        digest_samples: hashes the dataset; an empty digest is not compared.
    """

    batches: Iterable[Sequence[int]]
    job: InitVar[Job]
    _: KW_ONLY
    global_batch: int | None = None
    train: bool = True
    seed: int | None = None
    costs: SampleCosts | None = None
    digest_samples: Callable[[], str] = str

    def __post_init__(self, job: Job) -> None:
        if self.global_batch is not None and self.global_batch < 1:
            raise DataError(f"cannot use a global batch of {self.global_batch}; need at least 1")
        self._loop = loop = job.loop
        self._unclaimed: _Reading | None = None
        self._order_digest = ""
        self.order_settings = ""
        self.source = OrderSource(
            self.batches,
            self.global_batch,
            # With less, the coordinator might merge the last two batches.
            min_size=max(NUM_FILLERS, loop.config.partition.min_batch_size) * job.num_workers,
            entropy=(loop.config.seed, loop.num_loaders),
            seed=self.seed,
            reshuffles=self.train,
            is_restored=lambda source: any(hook.restores(source) for hook in loop.hooks),
        )
        index = loop.open_loader(
            self.source.length,
            self.source.size,
            trains=self.train,
            costs=self.costs.digest if self.costs is not None else "",
            num_features=self.costs.num_features if self.costs is not None else 0,
            samples=self.digest_samples() if job.num_workers > 1 else "",
            fingerprints=self,
        )
        self.runner = EpochRunner(loop, index, global_batch=self.source.size, train=self.train)

    def digest_data(self) -> str:
        """Hash the selection of samples; empty if that is not possible, as for sparse tensors or keys that are text."""
        try:
            return self.digest_samples() + self.source.digest_subset()
        except (RuntimeError, TypeError, ValueError):
            return ""

    def digest_order(self) -> str:
        """Hash the order of the latest epoch."""
        return self._order_digest

    def num_batches(self) -> int:
        """Return the number of global batches in an epoch, after a last one that is too small has been merged."""
        batches: Any = self.batches
        if self.source.varies:
            return len(batches)
        full, tail = divmod(len(batches.sampler), self.source.size)
        min_size = self._loop.client.min_batch_size
        merges_tail = self.train and min_size > 1 and tail < min_size * self._loop.worker.num_workers
        return max(1, full + (tail > 0 and not batches.drop_last and not merges_tail))

    def iterate(self, read: Reader, *, lookahead: int, rows: Rows | None = None) -> Iterator[Any]:
        """Yield the batches of the next epoch, which ``read`` makes of the indices from `split`."""
        return self.runner.run(partial(self._begin, read, lookahead), lookahead=lookahead, rows=rows)

    def arrays(self) -> Iterator[SampleIndices]:
        """Yield this worker's sample indices for the epoch that `iterate` has begun."""
        reading = self._unclaimed
        self._unclaimed = None
        if reading is None:
            raise DataError(
                "cannot iterate over a BalancedBatchSampler directly: the job would not know which batch the script"
                " trains on, and would weight the gradients wrongly; write for batch in sampler.iterate(loader)"
            )
        self._check_reader(reading)
        for assignment in self._assignments(reading):
            indices = self._local_indices(reading, assignment)
            if indices.size:
                reading.num_sampled += 1
                yield indices
                self._check_reader(reading)
        reading.has_ended = True

    def _begin(self, read: Reader, lookahead: int, epoch: Epoch) -> Iterator[Batch]:
        """Draw the order of an epoch up to its first position, and return its batches."""
        reading = _Reading(epoch, self.source.order(epoch.number), lookahead)
        self._order_digest = reading.order.digest
        self._draw_ahead(reading, self._loop.first_position(epoch))
        return self._read(read, reading)

    def _read(self, read: Reader, reading: _Reading) -> Iterator[Batch]:
        """Yield the loader's batches, and check that it makes exactly one of each list of indices."""
        self._unclaimed = reading
        epoch = reading.epoch
        for batch in read(epoch):
            reading.num_loaded += 1
            if reading.num_loaded > reading.num_sampled:
                break
            yield batch
            if epoch.num_done:  # after a mere peek the order may still change, for example by set_epoch
                self._report_digests(reading)
        self._unclaimed = None
        if reading.num_loaded != reading.num_sampled or not reading.has_ended:
            raise DataError(
                f"cannot weight the batches of the loader: it returned {reading.num_loaded} for {reading.num_sampled}"
                f" of the BalancedBatchSampler, need one for each up to the sampler's end; {ONE_TO_ONE}"
            )
        self._report_digests(reading)

    def _check_reader(self, reading: _Reading) -> None:
        if threading.get_ident() != reading.thread:
            raise DataError(
                "cannot read a BalancedBatchSampler in a background thread: need the thread of the training loop;"
                " prefetch with DataLoader(dataset, batch_sampler=sampler, num_workers=2)"
            )

    def _assignments(self, reading: _Reading) -> Iterator[BatchAssignment]:
        """Yield the assignments of an epoch."""
        for assignment in self._loop.assignments(reading.epoch):
            self._draw_ahead(reading, assignment.batch_start)
            yield assignment
            if (num_ahead := reading.num_sampled - reading.num_loaded) > reading.lookahead:
                raise DataError(
                    f"cannot weight the batches of the loader: it reads at least {num_ahead} ahead, need at most"
                    f" {reading.lookahead}; if it prefetches n batches write sampler.iterate(loader, lookahead=n), else"
                    f" {ONE_TO_ONE}"
                )

    def _local_indices(self, reading: _Reading, nominal: BatchAssignment) -> SampleIndices:
        """Queue a batch in its epoch, and return the indices of this worker's samples."""
        min_size = self._loop.client.min_batch_size if self.train else 1
        assignment, group = reading.order.locate(nominal, min_size=min_size)
        first = assignment.start - assignment.group_start
        work = None
        own = group[first : first + assignment.count]
        if self.costs is not None and assignment.fixed_s:
            costs = self.costs.of(group, assignment.cost_weights)
            least = self._loop.config.partition.min_batch_size
            members = assign_samples(costs, assignment.fixed_s, assignment.unit_s, caps=assignment.caps, least=least)
            mine = members == assignment.member
            own = group[mine]
            assignment = replace(assignment, count=len(own))
            work = BatchWork(own=float(costs[mine].sum()), group=float(costs.sum()), features=self.costs.sums(own))
        reading.epoch.add(assignment, work)
        return reading.order.fillers(nominal) if self.train and not own.size else own

    def _draw_ahead(self, reading: _Reading, position: int) -> None:
        """Draw the batches after a position, so that the coordinator knows the end before it assigns beyond it."""
        order = reading.order
        if isinstance(order, DrawnOrder):
            order.draw_ahead(position, self._loop.config.data.prefetch_steps + _MARGIN_BATCHES)
            reading.epoch.length = order.length, order.num_samples if order.length < STREAM_SAMPLES else 0

    def _report_digests(self, reading: _Reading) -> None:
        order = reading.order
        epoch = reading.epoch
        client = self._loop.client
        while isinstance(order, DrawnOrder) and order.digests:
            first, digest = order.digests.pop(0)
            client.control.send_to_coordinator(
                OrderDigest(rank=client.rank, loader=epoch.loader, epoch=epoch.number, first=first, digest=digest)
            )
