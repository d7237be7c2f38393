"""Rows that a worker keeps because it looks them up often, so that they need not cross the network each time.

A row that is trained changes with every step that has it. So in one group, where steps see all that was before, only
frozen tables keep rows; several groups may use one as old as their other parameters may be.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import numpy as np
import numpy.typing as npt

from hpcps.comm.channel import Array
from hpcps.embedding.client import Ids, Rows
from hpcps.embedding.table_spec import TableSpec
from hpcps.worker.client import WorkerClient

__all__ = ["HotRows", "CachedRows"]

_PART = 100
"""One of so many rows of a table is kept."""
_MOST_BYTES = 1 << 28
"""Of one table."""
_MOST_COUNTS = 1 << 24
_OLD_STEPS = 1000
"""What was looked up so long ago counts half."""


class HotRows:
    """The most frequent rows of one table.

    Args:
        num_rows: of the table.
        capacity: rows that are kept, at least 1.
        dim: numbers of a row.
    """

    def __init__(self, num_rows: int, capacity: int, dim: int) -> None:
        self._capacity = capacity
        self._counts = np.zeros(min(num_rows, _MOST_COUNTS), np.float32)
        """How often each id was looked up; in large tables some share a count."""
        self._ids = np.empty(0, np.int64)
        """Rising."""
        self._rows = np.empty((0, dim), np.float32)
        self._steps = np.empty(0, np.int64)
        """When each row came."""
        self._new: list[tuple[Ids, Array, npt.NDArray[np.int64]]] = []
        """Rows that may be worth a place."""
        self._least = -1.0
        """Whoever was looked up more often gets a place."""
        self._aged_step = 0

    def find(self, ids: Ids, since: int) -> tuple[npt.NDArray[np.bool_], Array]:
        """Which of some rows are here and came since a step, and their values."""
        self._counts[ids % self._counts.size] += 1
        places, found = self._places(ids)
        found &= self._steps[places] >= since if self._ids.size else False
        return found, self._rows[places[found]]

    def keep(self, ids: Ids, rows: Array, step: int) -> None:
        """Rows came from the servers at a step."""
        places, known = self._places(ids)
        self._rows[places[known]], self._steps[places[known]] = rows[known], step
        better = np.flatnonzero(~known & (self._counts[ids % self._counts.size] > self._least))
        self._new.append((ids[better], rows[better], np.full(better.size, step)))
        if 8 * sum(some.size for some, _, _ in self._new) >= self._capacity:
            self._choose()
        if step >= self._aged_step + _OLD_STEPS:
            self._counts *= 0.5
            self._least *= 0.5
            self._aged_step = step

    def _choose(self) -> None:
        """Keep the most frequent rows of all that are known."""
        known = [(self._ids, self._rows, self._steps), *reversed(self._new)]  # of two that came the newer one counts
        ids, rows, steps = (np.concatenate(arrays) for arrays in zip(*known, strict=True))
        self._new = []
        ids, first = np.unique(ids, return_index=True)
        counts = self._counts[ids % self._counts.size]
        if ids.size > self._capacity:
            best = np.sort(np.argpartition(-counts, self._capacity)[: self._capacity])
            ids, first, self._least = ids[best], first[best], float(counts[best].min())
        self._ids, self._rows, self._steps = ids, rows[first], steps[first]

    def _places(self, ids: Ids) -> tuple[npt.NDArray[np.intp], npt.NDArray[np.bool_]]:
        """Where each row would stand, and whether it does."""
        if not self._ids.size:
            return np.zeros(ids.size, np.intp), np.zeros(ids.size, np.bool_)
        places = np.minimum(np.searchsorted(self._ids, ids), self._ids.size - 1)
        return places, self._ids[places] == ids


class CachedRows(Rows):
    """Embedding tables as one worker sees them, some rows of which it keeps.

    Args:
        client: this worker's end.
        tables: all tables of the job.
        frozen: those that are not trained.
    """

    def __init__(self, client: WorkerClient, tables: Sequence[TableSpec], frozen: Collection[int]) -> None:
        super().__init__(client, tables)
        self._frozen = frozen
        self._num_hits = 0
        self._kept: dict[int, tuple[Mapping[int, Ids], dict[int, tuple[npt.NDArray[np.bool_], Array]]]] = {}
        """By request: ids that the servers were asked for; which rows of a table were here, and their values."""
        self.forget()

    def forget(self) -> None:
        """Rows may be others now."""
        self._hot: dict[int, HotRows] = {}
        self._of_generation = self._client.grouping.generation

    def ask(self, ids: Mapping[int, Ids], *, early: bool = False, exact: bool = False) -> int:
        """Ask for the rows that are not here."""
        if self._of_generation != self._client.grouping.generation:
            self.forget()
        here = {}
        for table, wanted in ids.items() if not exact else ():
            if self._may_keep(table):
                since = 0 if table in self._frozen else self._step + early - self._client.config.staleness.bound
                here[table] = self._hot_of(table).find(wanted, since)
        self._num_hits += sum(len(rows) for _, rows in here.values())
        missing = {table: wanted[~here[table][0]] if table in here else wanted for table, wanted in ids.items()}
        number = super().ask(missing, early=early, exact=exact)
        self._kept[number] = missing, here
        return number

    def take(self, number: int) -> dict[int, Array]:
        """The rows of a request."""
        missing, here = self._kept.pop(number)
        found = super().take(number)
        for table, (hits, rows) in here.items():
            whole = np.empty((hits.size, self._tables[table].dim), np.float32)
            whole[hits] = rows
            if table in found:
                whole[~hits] = found[table]
                self._hot_of(table).keep(missing[table], found[table], self._step)
            found[table] = whole
        return found

    def take_hits(self) -> int:
        """Rows that were here since the last call."""
        hits, self._num_hits = self._num_hits, 0
        return hits

    @property
    def _step(self) -> int:
        return self._num_steps

    def _may_keep(self, table: int) -> bool:
        crosses = self._client.channel.slowest_link_bytes_per_s > 0
        return crosses and (table in self._frozen or len(self._client.grouping.groups) > 1)

    def _hot_of(self, table: int) -> HotRows:
        if table not in self._hot:
            spec = self._tables[table]
            capacity = min(-(-spec.num_rows // _PART), _MOST_BYTES // (4 * spec.dim))
            self._hot[table] = HotRows(spec.num_rows, capacity, spec.dim)
        return self._hot[table]
