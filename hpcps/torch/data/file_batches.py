"""Reads the batches that the coordinator assigns from a ``FileDataset``; ``datasets/files/order.py`` has their order.

If samples have costs, each member reads the costs of its group's batch, and takes a consecutive part of that batch.
"""

from __future__ import annotations

import dataclasses
import hashlib
import tempfile
import time
import weakref
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import cache, partial
from typing import Any

import msgspec
import numpy as np

from hpcps.datasets.files.columns import Jagged
from hpcps.datasets.files.dataset import FileDataset
from hpcps.datasets.files.order import FileOrder, Run
from hpcps.datasets.files.reader import LaneReader, unpack
from hpcps.datasets.files.table import Table, take, to_tensors
from hpcps.errors import DataError
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.torch.data.costs import (
    MIN_COST,
    Cost,
    Floats,
    LearnedCost,
    SampleCosts,
    column_means,
    cost_columns,
)
from hpcps.torch.data.epochs import Batch, EpochRunner
from hpcps.torch.data.orders import NUM_FILLERS
from hpcps.worker.epoch import BatchWork, Epoch
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["FileBatches"]


_COST_SAMPLES = 4096
"""Samples from which the mean cost is estimated."""
_SCAN_ROUND_S = 2.0
"""Workers that scan files meet this often, so that a long file does not exceed the deadline of a collective."""
_FAILED = (-2, 0)
_PARTS_PER_WINDOW = 16
"""Of unpacked samples."""


class LazyBatch(Mapping[str, Any]):
    """A batch of ``size`` samples that reads a field, with that field's reader, when it is first used."""

    def __init__(self, readers: Mapping[str, LaneReader], runs: Sequence[Run]) -> None:
        self.size = sum(run.stop - run.start for run in runs)
        self._keys = list(readers)
        self._read = cache(lambda key: to_tensors(readers[key].read(runs))[key])

    def __getitem__(self, key: str) -> Any:
        return self._read(key)

    def __iter__(self) -> Iterator[str]:
        return iter(self._keys)

    def __len__(self) -> int:
        return len(self._keys)


class FileCosts:
    """A loader's ``cost``, in units of the mean sample of the batch ``first``."""

    def __init__(self, cost: Cost, first: LazyBatch) -> None:
        self._is_learned = isinstance(cost, LearnedCost)
        self._cost: Any = cost.features if isinstance(cost, LearnedCost) else cost
        if not (callable(self._cost) or (isinstance(self._cost, str) and self._cost in list(first))):
            raise DataError(
                f"cannot take the costs of a FileDataset from {self._cost!r:.60}: need one of its keys {list(first)},"
                " or a function of a batch"
            )
        columns = self._columns(first)
        self._means = column_means(columns)
        self.first = SampleCosts(columns, learned=self._is_learned)

    def select(self, nominal: BatchAssignment, group: LazyBatch, *, least: int) -> tuple[BatchAssignment, BatchWork]:
        """Return this worker's part of its group's samples, and its cost."""
        if not group.size:
            return nominal, BatchWork(own=0.0, group=0.0, features=(0.0,) * self.first.num_features)
        table = SampleCosts(self._columns(group) / self._means, learned=self._is_learned)
        costs = np.maximum(table.of(np.arange(group.size), nominal.cost_weights), MIN_COST)
        bounds = cut_by_cost(costs, nominal.fixed_s, nominal.unit_s, caps=nominal.caps, least=least)
        own = np.arange(bounds[nominal.member], bounds[nominal.member + 1])
        work = BatchWork(own=float(costs[own].sum()), group=float(costs.sum()), features=table.sums(own))
        return msgspec.structs.replace(
            nominal, start=nominal.group_start + bounds[nominal.member], count=len(own)
        ), work

    def _columns(self, batch: LazyBatch) -> Floats:
        values = self._cost(batch) if callable(self._cost) else batch[self._cost]
        values = values.lengths.clamp(min=1) if isinstance(values, Jagged) else values
        return cost_columns(values, batch.size, learned=self._is_learned, allows_zero=True)


def cut_by_cost(
    costs: Floats, fixed_s: Sequence[float], unit_s: Sequence[float], *, caps: Sequence[int], least: int
) -> list[int]:
    """Return the bounds of consecutive parts that the members finish together, to within a sample.

    Args:
        costs: of each sample, above 0.
        fixed_s: each member's time per step.
        unit_s: each member's time per unit of cost.
        caps: each member's most samples, 0: no limit; empty: no limits.
        least: each member's fewest samples, if there are enough.
    """
    num_samples = len(costs)
    most = [cap or num_samples for cap in caps or [0] * len(unit_s)]
    fewest = [min(least, num_samples // len(most), cap) for cap in most]
    totals = np.concatenate([[0.0], np.cumsum(costs)])
    middles = totals[1:] - costs / 2
    speeds = 1 / np.array(unit_s)
    # Over each member and those after it. Unlike sum, cumsum adds in the same order on every CPU.
    speed, lost, room, need = (
        np.append(np.cumsum(each[::-1])[::-1], 0) for each in (speeds, speeds * fixed_s, most, fewest)
    )
    bounds = [0]
    for member in range(len(most)):
        start = bounds[-1]
        finish_s = (totals[-1] - totals[start] + lost[member]) / speed[member]
        stop = np.searchsorted(middles, totals[start] + (finish_s - fixed_s[member]) * speeds[member])
        stop = min(stop, start + most[member], num_samples - need[member + 1])
        bounds.append(int(max(stop, start + fewest[member], num_samples - room[member + 1])))
    return bounds


@dataclasses.dataclass
class _Fingerprints:
    """What checkpoints record of a loader. The job keeps it, whereas unpacked samples must go with their loader."""

    order_settings: str
    data: str
    sizes: list[int] = dataclasses.field(default_factory=list)
    seed: int | None = None

    def digest_data(self) -> str:
        """Hash the files' contents."""
        return self.data

    def digest_order(self) -> str:
        """Hash the order of the latest epoch. It follows from the parts' sizes, which may differ between releases."""
        return hashlib.sha256(repr((self.order_settings, self.sizes, self.seed)).encode()).hexdigest()[:16]


class FileBatches:
    """The epochs of one loader over files. Creating it is collective over the workers.

    The arguments are those of ``DistributedLoader``.
    """

    def __init__(
        self,
        dataset: FileDataset,
        loop: TrainingLoop,
        *,
        global_batch: int,
        train: bool,
        shuffle: bool,
        drop_last: bool,
        cost: Cost | None,
    ) -> None:
        self._dataset = dataset
        self._loop = loop
        self._size = global_batch
        self._train = train
        self._shuffle = shuffle
        buffer = f", buffer_rows={dataset.buffer_rows}" if shuffle else ""
        self._record = _Fingerprints(f"lanes={dataset.lanes}{buffer} and shuffle={shuffle}", dataset.digest())
        if loop.worker.num_workers > 1:
            self._index_together()
        self._parts = dataset.index.parts(dataset.selection)
        if shuffle:
            self._unpack()
        self._record.sizes = [part.size for part in self._parts]
        order = self._order(_COST_SAMPLES)
        self._length = order.num_samples - (order.num_samples % global_batch if drop_last else 0)
        if not self._length:
            need = f"a global batch of {global_batch} with drop_last" if drop_last else "one"
            raise DataError(
                f"cannot distribute {order.num_samples} samples of {dataset.files[0]}; need at least {need}"
            )
        self._warn_of_shared_lanes(order)
        first = range(min(order.num_samples, _COST_SAMPLES))
        runs = order.runs(first, first)
        self._costs = None if cost is None else FileCosts(cost, LazyBatch(_Readers(dataset, order).single, runs))
        index = loop.open_loader(
            self._length,
            global_batch,
            trains=train,
            costs=self._costs.first.digest if self._costs else "",
            num_features=self._costs.first.num_features if self._costs else 0,
            samples=self._record.data,
            fingerprints=self._record,
        )
        self.runner = EpochRunner(loop, index, global_batch=global_batch, train=train)

    def num_batches(self) -> int:
        """Return the number of global batches in an epoch, after a last one that is too small has been merged."""
        full, tail = divmod(self._length, self._size)
        merges_tail = self._least > 1 and tail < self._least * self._loop.worker.num_workers
        return max(1, full + (tail > 0 and not merges_tail))

    def read(self, epoch: Epoch, *, collate: Callable[[Table], Any], num_threads: int) -> Iterator[Batch]:
        """Draw the order of an epoch, and return this worker's batches."""
        if self._shuffle:
            entropy = self._loop.config.seed, epoch.loader, epoch.number if self._train else 0
            self._record.seed = int(np.random.SeedSequence(entropy).generate_state(1)[0])
        return self._read(epoch, _Readers(self._dataset, self._order(self._dataset.buffer_rows), num_threads), collate)

    @property
    def _least(self) -> int:
        return max(self._loop.client.min_batch_size, self._loop.config.partition.min_batch_size) if self._train else 1

    def _order(self, buffer_rows: int) -> FileOrder:
        return FileOrder(self._parts, num_lanes=self._dataset.lanes, buffer_rows=buffer_rows, seed=self._record.seed)

    def _unpack(self) -> None:
        """Decode the samples into a temporary file if a part is so large that the lanes cannot mix it with the rest."""
        dataset = self._dataset
        sizes = [part.size for part in self._parts]
        if sum(sizes) <= dataset.buffer_rows or max(sizes) * dataset.lanes <= 2 * sum(sizes):
            return
        part_rows = max(1, dataset.buffer_rows // (dataset.lanes * _PARTS_PER_WINDOW))
        try:
            file = tempfile.TemporaryFile()  # noqa: SIM115
            weakref.finalize(self, file.close)
            (done,) = self._run_while_meeting(
                [partial(unpack, self._parts, dataset.columns, file, part_rows=part_rows)]
            )
            self._parts = done.result()
        except OSError as error:
            raise DataError(
                f"cannot unpack the samples of {dataset.files[0]} into {tempfile.gettempdir()} to shuffle them:"
                f" {error}; set TMPDIR to a larger disk, or write at least {dataset.lanes} row groups or gzipped files"
            ) from error

    def _read(self, epoch: Epoch, readers: _Readers, collate: Callable[[Table], Any]) -> Iterator[Batch]:
        fillers = None
        try:
            for assignment in self._loop.assignments(epoch):
                began_s = time.monotonic()
                runs = partial(self._runs, readers.order, assignment)
                work = None
                if self._costs is not None:
                    group = LazyBatch(readers.single, runs(assignment.group_start, assignment.group_count))
                    assignment, work = self._costs.select(assignment, group, least=self._least)
                if assignment.count:
                    table = readers.whole.read(runs(assignment.start, assignment.count))
                    fillers = fillers or _fillers_of(table)
                elif self._train:
                    fillers = fillers or readers.whole.read(runs(assignment.batch_start, min(NUM_FILLERS, self._size)))
                    table = _fillers_of(fillers)
                epoch.add(assignment, work)
                if assignment.count or self._train:
                    yield collate(table), time.monotonic() - began_s
        finally:
            readers.close()

    def _runs(self, order: FileOrder, assignment: BatchAssignment, start: int, count: int) -> list[Run]:
        """Locate a part of a batch, which extends into the next one if the coordinator has merged the last two."""
        part = range(start, min(self._length, start + count))
        firsts = range(assignment.batch_start, part.stop, self._size)
        return [run for at in firsts for run in order.runs(range(at, min(self._length, at + self._size)), part)]

    def _index_together(self) -> None:
        index = self._dataset.index
        digests = int(self._record.data[:12], 16), zlib.crc32(self._record.order_settings.encode())
        rows = self._loop.gather([*digests, index.is_counted])
        for column, what in enumerate(("files", "lanes, buffer_rows or shuffle")):
            if (others := np.flatnonzero(rows[:, column] != rows[0, column])).size:
                raise DataError(
                    f"cannot distribute a FileDataset: rank {self._loop.client.roles.workers[others[0]]} has other"
                    f" {what} than the first worker, so samples would be dropped; pass all files, in the same order and"
                    " with the same arguments, on every worker: each reads only its part"
                )
        if not rows[:, 2].all():
            index.count(self._count_together)

    def _count_together(self, calls: Sequence[Callable[[], tuple[int, int]]]) -> list[Sequence[int]]:
        """Count a part of the blocks on each worker. All repeat a count that has failed, and so raise its error."""
        worker = self._loop.worker
        found = np.zeros((-(-len(calls) // worker.num_workers), 2))
        for at, future in enumerate(self._run_while_meeting(calls[worker.worker_index :: worker.num_workers])):
            found[at] = _FAILED if future.exception() else future.result()
        rows = self._loop.gather(found.ravel().tolist()).reshape(worker.num_workers, -1, 2)
        counts = rows.swapaxes(0, 1).reshape(-1, 2).astype(np.int64).tolist()
        return [call() if tuple(count) == _FAILED else count for call, count in zip(calls, counts, strict=False)]

    def _run_while_meeting(self, calls: Sequence[Callable[[], Any]]) -> list[Future[Any]]:
        """Run this worker's calls, and return when all workers have run theirs."""
        pool = ThreadPoolExecutor(1, "hpcps-files")
        try:
            own = list(map(pool.submit, calls))
            while self._loop.gather([len(wait(own, _SCAN_ROUND_S).not_done)]).any():
                pass
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
        return own

    def _warn_of_shared_lanes(self, order: FileOrder) -> None:
        worker = self._loop.worker
        is_large = order.num_samples > self._dataset.buffer_rows
        if is_large and len(order.lanes) < worker.num_workers and self._dataset.lanes > 1:
            remedy = "write more files or smaller row groups, or unpack gzipped files"
            if len(order.lanes) == self._dataset.lanes:
                remedy = f"pass lanes={2 * worker.num_workers} to the FileDataset"
            worker.notices.warn(
                f"{worker.num_workers} workers read the files in {len(order.lanes)} lanes, so several decode the same"
                f" rows; {remedy}"
            )


def _fillers_of(table: Table) -> Table:
    return take(table, np.arange(NUM_FILLERS) % len(table))


class _Readers:
    """The readers of one epoch: one for whole samples, and one for each field, which only costs use."""

    def __init__(self, dataset: FileDataset, order: FileOrder, num_threads: int = 0) -> None:
        self.order = order
        self._dataset = dataset
        self._pool = ThreadPoolExecutor(num_threads, "hpcps-files") if num_threads else None
        self.single = {key: LaneReader(order, {key: column}, self._pool) for key, column in dataset.columns.items()}
        self.whole = LaneReader(order, dataset.columns, self._pool)

    def close(self) -> None:
        if self._pool is not None:
            self._pool.shutdown(wait=False, cancel_futures=True)
        self._dataset.decoded_bytes += sum(each.decoded_bytes for each in (self.whole, *self.single.values()))
