"""A worker's cache of frequently used rows, which saves network traffic.

A trained row changes with every step that touches it. With a single group, lookups must see all earlier steps, so only
frozen tables are cached. With several groups, a cached row may be as stale as the dense parameters may be.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import numpy as np

from hpcps.comm.channel import Array
from hpcps.embedding.client import Ids, Request, RowClient
from hpcps.protocol.table_spec import TableSpec
from hpcps.worker.client import WorkerClient

__all__ = ["HotRows", "CachedRows"]

_ROWS_PER_ENTRY = 100
"""The cache holds one in this many rows of a table."""
_MAX_BYTES = 1 << 28
"""Cache size limit per table."""
_MAX_COUNTERS = 1 << 24
_DECAY_STEPS = 1000
"""Lookup counts are halved after this many steps."""


class HotRows:
    """The most frequently used rows of one table.

    Args:
        num_rows: size of the table.
        capacity: rows to cache, at least 1.
        dim: values per row.
    """

    def __init__(self, num_rows: int, capacity: int, dim: int) -> None:
        self._capacity = capacity
        self._counts = np.zeros(min(num_rows, _MAX_COUNTERS), np.float32)
        """Lookups per id; in large tables several ids share a counter."""
        self._ids = np.empty(0, np.int64)
        """Sorted."""
        self._rows = np.empty((0, dim), np.float32)
        self._steps = np.empty(0, np.int64)
        """The step at which each row was fetched."""
        self._candidates: list[tuple[Ids, Array, Array]] = []
        """Fetched rows that may enter the cache."""
        self._min_count = -1.0
        """A row needs a higher count than this to become a candidate."""
        self._decay_step = 0

    def find(self, ids: Ids, since: int) -> tuple[Array, Array]:
        """The mask of the ids that are cached and were fetched at step ``since`` or later, and their rows."""
        self._counts[ids % self._counts.size] += 1
        indices, found = self._indices(ids)
        found &= self._steps[indices] >= since if self._ids.size else False
        return found, self._rows[indices[found]]

    def keep(self, ids: Ids, rows: Array, step: int) -> None:
        """Offer rows that were fetched from the servers at ``step``."""
        indices, known = self._indices(ids)
        self._rows[indices[known]] = rows[known]
        self._steps[indices[known]] = step
        better = np.flatnonzero(~known & (self._counts[ids % self._counts.size] > self._min_count))
        self._candidates.append((ids[better], rows[better], np.full(better.size, step)))
        if 8 * sum(some.size for some, _, _ in self._candidates) >= self._capacity:
            self._select()
        if step >= self._decay_step + _DECAY_STEPS:
            self._counts *= 0.5
            self._min_count *= 0.5
            self._decay_step = step

    def _select(self) -> None:
        """Keep the most frequent of the cached rows and the candidates."""
        known = [(self._ids, self._rows, self._steps), *reversed(self._candidates)]  # the newer of two candidates wins
        ids, rows, steps = (np.concatenate(arrays) for arrays in zip(*known, strict=True))
        self._candidates = []
        ids, first = np.unique(ids, return_index=True)
        counts = self._counts[ids % self._counts.size]
        if ids.size > self._capacity:
            best = np.sort(np.argpartition(-counts, self._capacity)[: self._capacity])
            ids = ids[best]
            first = first[best]
            self._min_count = float(counts[best].min())
        self._ids = ids
        self._rows = rows[first]
        self._steps = steps[first]

    def _indices(self, ids: Ids) -> tuple[Array, Array]:
        """The index at which each id would be cached, and whether it is."""
        if not self._ids.size:
            return np.zeros(ids.size, np.intp), np.zeros(ids.size, np.bool_)
        indices = np.minimum(np.searchsorted(self._ids, ids), self._ids.size - 1)
        return indices, self._ids[indices] == ids


class CachedRows(RowClient):
    """A worker's client of the embedding tables, with a cache of frequent rows.

    Args:
        client: the worker's client.
        tables: all tables of the job.
        frozen: numbers of the tables that are not trained.

    Attributes:
        num_hits: rows that the cache has served; the caller resets it.
    """

    def __init__(self, client: WorkerClient, tables: Sequence[TableSpec], frozen: Collection[int]) -> None:
        super().__init__(client, tables)
        self._frozen = frozen
        self.num_hits = 0
        self.invalidate()

    def invalidate(self) -> None:
        """Invalidate the cache."""
        self._caches: dict[int, HotRows] = {}

    def request(
        self, ids: Mapping[int, Ids], *, early: bool = False, exact: bool = False, stored_only: Collection[int] = ()
    ) -> Request:
        """Request the rows that are not cached."""
        cached = {}
        if self._client.channel.slowest_link_bytes_per_s > 0 and not exact:
            may_be_stale = len(self._client.grouping.groups) > 1
            oldest = self._num_steps + early - self._client.config.staleness.bound
            for table, wanted in ids.items():
                # An id without a stored row has other values in training than in evaluation.
                if table in self._frozen or (may_be_stale and table not in stored_only):
                    cached[table] = self._cache_of(table).find(wanted, 0 if table in self._frozen else oldest)
        self.num_hits += sum(len(rows) for _, rows in cached.values())
        missing = {table: wanted[~cached[table][0]] if table in cached else wanted for table, wanted in ids.items()}
        request = super().request(missing, early=early, exact=exact, stored_only=stored_only)
        request.cached = {table: (missing[table], *found) for table, found in cached.items()}
        return request

    def wait(self, request: Request) -> dict[int, Array]:
        """Wait for a request and merge its rows with the cached ones."""
        found = super().wait(request)
        for table, (missing, hits, rows) in request.cached.items():
            merged = np.empty((hits.size, self.tables[table].dim), np.float32)
            merged[hits] = rows
            if table in found:
                merged[~hits] = found[table]
                self._cache_of(table).keep(missing, found[table], self._num_steps)
            found[table] = merged
        return found

    def _cache_of(self, table: int) -> HotRows:
        if table not in self._caches:
            spec = self.tables[table]
            capacity = min(-(-spec.num_rows // _ROWS_PER_ENTRY), _MAX_BYTES // (4 * spec.dim))
            self._caches[table] = HotRows(spec.num_rows, capacity, spec.dim)
        return self._caches[table]
