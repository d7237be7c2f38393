"""Reads the batches that the coordinator assigns from a ``FileDataset``; ``torch/files/order.py`` has their order.

If samples have costs, each member reads the costs of its group's batch, and takes a consecutive part of that batch.
"""

from __future__ import annotations

import hashlib
import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from typing import Any

import msgspec
import numpy as np
import torch

from hpcps.errors import DataError
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.torch.data.costs import MAX_FEATURES, MIN_COST, Cost, Floats, LearnedCost, SampleCosts
from hpcps.torch.data.epochs import Batch, EpochRunner
from hpcps.torch.data.orders import NUM_FILLERS
from hpcps.torch.files.columns import Jagged
from hpcps.torch.files.dataset import FileDataset
from hpcps.torch.files.order import FileOrder, Run
from hpcps.torch.files.reader import LaneReader
from hpcps.torch.files.source import Block, Count
from hpcps.torch.files.table import Table, num_rows, select, to_tensors
from hpcps.worker.batch_work import BatchWork
from hpcps.worker.current_batch import WorkerEpoch
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["FileBatches"]

logger = logging.getLogger(__name__)

_COST_SAMPLES = 4096
"""Samples from which the mean cost is estimated."""
_SCAN_ROUND_S = 2.0
"""Workers that count rows meet this often, so that a long file does not exceed the deadline of a collective."""
_FAILED = Count(-2, 0)


class LazyBatch(Mapping[str, Any]):
    """A batch of ``size`` samples that reads a field when it is first used."""

    def __init__(self, keys: Sequence[str], read: Callable[[str], Any], *, size: int) -> None:
        self.size = size
        self._values = dict.fromkeys(keys)
        self._read = read

    def __getitem__(self, key: str) -> Any:
        if self._values[key] is None:
            self._values[key] = self._read(key)
        return self._values[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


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
        self._means = np.array([math.fsum(each) / len(each) or 1.0 for each in columns.T.tolist()])
        known = SampleCosts(columns, learned=self._is_learned)
        self.digest = known.digest
        self.num_features = known.num_features

    def select(self, nominal: BatchAssignment, group: LazyBatch, *, least: int) -> tuple[BatchAssignment, BatchWork]:
        """Return this worker's part of its group's samples, and its cost."""
        if not group.size:
            return nominal, BatchWork(own=0.0, group=0.0, features=(0.0,) * self.num_features)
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
        table: Floats = torch.as_tensor(values, device="cpu").detach().double().numpy()
        table = table[:, None] if table.ndim == 1 else table
        most = MAX_FEATURES if self._is_learned else 1
        if table.ndim != 2 or len(table) != batch.size or not 1 <= table.shape[1] <= most:
            raise DataError(
                f"cannot use costs of shape {table.shape} for {batch.size} samples: need a row per sample, of at most"
                f" {most} numbers; for a FileDataset, a cost function gets a whole batch"
            )
        if (bad := table[~(np.isfinite(table) & (table >= 0))]).size:
            raise DataError(
                f"cannot use a cost of {bad[0]}: need a finite number of 0 or more; correct the column or the function"
            )
        if not self._is_learned:
            return table
        return np.stack([np.ones(len(table)), *(term for each in table.T for term in (each, each * each))], axis=1)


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
        self._seed: int | None = None
        self.order_settings = f"lanes={dataset.lanes}, buffer_rows={dataset.buffer_rows} and shuffle={shuffle}"
        if loop.worker.num_workers > 1:
            self._index_together()
        order = self._order(_COST_SAMPLES)
        self._length = order.num_samples - (order.num_samples % global_batch if drop_last else 0)
        if not self._length:
            need = f"a global batch of {global_batch} with drop_last" if drop_last else "one"
            raise DataError(
                f"cannot distribute {order.num_samples} samples of {dataset.files[0]}; need at least {need}"
            )
        self._warn_of_shared_lanes(order)
        first = range(min(order.num_samples, _COST_SAMPLES))
        self._costs = None if cost is None else FileCosts(cost, _Readers(dataset, order).lazy(order.runs(first, first)))
        index = loop.open_loader(
            self._length,
            global_batch,
            trains=train,
            costs=self._costs.digest if self._costs else "",
            num_features=self._costs.num_features if self._costs else 0,
            samples=self.digest_data(),
            fingerprints=self,
        )
        self.runner = EpochRunner(loop, index, global_batch=global_batch, train=train)

    def digest_data(self) -> str:
        """Hash the files' contents."""
        return self._dataset.digest()

    def digest_order(self) -> str:
        """Hash the order of the latest epoch."""
        settings = self._seed, self._dataset.lanes, self._shuffle and self._dataset.buffer_rows
        return hashlib.sha256(repr(settings).encode()).hexdigest()[:16]

    def num_batches(self) -> int:
        """Return the number of global batches in an epoch, after a last one that is too small has been merged."""
        full, tail = divmod(self._length, self._size)
        merges_tail = self._least > 1 and tail < self._least * self._loop.worker.num_workers
        return max(1, full + (tail > 0 and not merges_tail))

    def read(self, epoch: WorkerEpoch, *, collate: Callable[[Table], Any], num_threads: int) -> Iterator[Batch]:
        """Draw the order of an epoch, and return this worker's batches."""
        if self._shuffle:
            entropy = self._loop.config.seed, epoch.loader, epoch.number if self._train else 0
            self._seed = int(np.random.SeedSequence(entropy).generate_state(1)[0])
        return self._read(epoch, _Readers(self._dataset, self._order(self._dataset.buffer_rows), num_threads), collate)

    @property
    def _least(self) -> int:
        return max(self._loop.client.min_batch_size, self._loop.config.partition.min_batch_size) if self._train else 1

    def _order(self, buffer_rows: int) -> FileOrder:
        dataset = self._dataset
        blocks = dataset.index.blocks()
        return FileOrder(blocks, dataset.selection, num_lanes=dataset.lanes, buffer_rows=buffer_rows, seed=self._seed)

    def _read(self, epoch: WorkerEpoch, readers: _Readers, collate: Callable[[Table], Any]) -> Iterator[Batch]:
        loop = self._loop
        fillers = None
        try:
            loop.request_ahead(epoch)
            while not (assignment := loop.take_assignment(epoch)).end:
                began_s = time.monotonic()
                runs = partial(self._runs, readers.order, assignment)
                work = None
                if self._costs is not None:
                    group = readers.lazy(runs(assignment.group_start, assignment.group_count))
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
                loop.request_ahead(epoch)
        finally:
            readers.close()

    def _runs(self, order: FileOrder, assignment: BatchAssignment, start: int, count: int) -> list[Run]:
        """Locate a part of a batch, which extends into the next one if the coordinator has merged the last two."""
        part = range(start, min(self._length, start + count))
        firsts = range(assignment.batch_start, part.stop, self._size)
        return [run for at in firsts for run in order.runs(range(at, min(self._length, at + self._size)), part)]

    def _index_together(self) -> None:
        index = self._dataset.index
        digests = int(self.digest_data()[:12], 16), int(self.digest_order()[:12], 16)
        rows = self._loop.gather([*digests, index.is_counted])
        for column, what in enumerate(("files", "lanes, buffer_rows or shuffle")):
            if (others := np.flatnonzero(rows[:, column] != rows[0, column])).size:
                raise DataError(
                    f"cannot distribute a FileDataset: worker {others[0]} has other {what} than worker 0, so samples"
                    " would be dropped; pass all files, in the same order and with the same arguments, on every worker:"
                    " each reads only its part"
                )
        if not rows[:, 2].all():
            index.count(self._count_together)

    def _count_together(self, blocks: Sequence[Block]) -> list[Count]:
        """Count a part of the blocks on each worker. All repeat a count that has failed, and so raise its error."""
        worker = self._loop.worker
        pool = ThreadPoolExecutor(1, "hpcps-files")
        try:
            own = [pool.submit(each.source.count, each) for each in blocks[worker.worker_index :: worker.num_workers]]
            while self._loop.gather([len(wait(own, _SCAN_ROUND_S).not_done)]).any():
                pass
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
        found = np.zeros((-(-len(blocks) // worker.num_workers), 2))
        for at, future in enumerate(own):
            found[at] = _FAILED if future.exception() else future.result()
        rows = self._loop.gather(found.ravel().tolist()).reshape(worker.num_workers, -1, 2)
        counts = map(Count._make, rows.swapaxes(0, 1).reshape(-1, 2).astype(np.int64).tolist())
        pairs = zip(blocks, counts, strict=False)
        return [block.source.count(block) if count == _FAILED else count for block, count in pairs]

    def _warn_of_shared_lanes(self, order: FileOrder) -> None:
        worker = self._loop.worker
        is_large = order.num_samples > self._dataset.buffer_rows
        if worker.worker_index == 0 and is_large and len(order.lanes) < worker.num_workers and self._dataset.lanes > 1:
            logger.warning(
                "%d workers read the files in %d lanes, so several decode the same rows; %s",
                worker.num_workers,
                len(order.lanes),
                f"pass lanes={2 * worker.num_workers} to the FileDataset"
                if len(order.lanes) == self._dataset.lanes
                else "write more files or smaller row groups, or unpack gzipped files",
            )


def _fillers_of(table: Table) -> Table:
    return select(table, np.arange(NUM_FILLERS) % num_rows(table))


class _Readers:
    """The readers of one epoch: one for whole samples, and one for each field that costs need."""

    def __init__(self, dataset: FileDataset, order: FileOrder, num_threads: int = 0) -> None:
        self.order = order
        self._dataset = dataset
        self._pool = ThreadPoolExecutor(num_threads, "hpcps-files") if num_threads else None
        self._single: dict[str, LaneReader] = {}
        self.whole = LaneReader(order, dataset.columns, self._pool)

    def lazy(self, runs: Sequence[Run]) -> LazyBatch:
        def read(key: str) -> Any:
            if key not in self._single:
                self._single[key] = LaneReader(self.order, {key: self._dataset.columns[key]}, self._pool)
            return to_tensors(self._single[key].read(runs))[key]

        return LazyBatch(list(self._dataset.columns), read, size=sum(run.stop - run.start for run in runs))

    def close(self) -> None:
        if self._pool is not None:
            self._pool.shutdown(wait=False, cancel_futures=True)
        self._dataset.decoded_bytes += sum(each.decoded_bytes for each in (self.whole, *self._single.values()))
