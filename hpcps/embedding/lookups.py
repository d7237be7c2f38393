"""Serves a worker's lookups with as few requests as possible: one per batch and server, if its ids are known.

They are known from the loader's ``rows=``, which also prefetches them; from `request_rows`; or from the columns that
earlier batches have looked up (`IdColumns`). Any other lookup is a request of its own.

A model calls its tables one after another. If the ids are known, the first call fetches the rows of all tables. They
are only a hint: a lookup is served from those rows if all of its ids are among them, so no hint changes a result.
"""

from __future__ import annotations

import logging
import math
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch

from hpcps import kernels
from hpcps.embedding.client import Ids, Request, RowClient
from hpcps.engine.gradient.hooks import LoaderBatch
from hpcps.engine.nested import tensors_in
from hpcps.errors import ConfigError
from hpcps.protocol.table_spec import ANY_ID
from hpcps.worker.client import Array
from hpcps.worker.step_metrics import StepMetrics

__all__ = ["Lookups", "UniqueIds", "host_ids"]

logger = logging.getLogger(__name__)

_MANY_REQUESTS = 4
_ADVICE_STEPS = 10
"""After this many consecutive steps with many requests, the log says how to combine them."""
_INTEGERS = (torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8, torch.bool)
_FLOATS = (torch.float32, torch.float64)
"""Some models take all features as one matrix of floats."""
_MAX_COLUMNS = 4096
"""A wider tensor is matched only as a whole."""
_MAX_LOOKUPS = 1024
"""Observed per batch. A script that makes more, as in an evaluation within the batch, does not take them from it."""


class _Source(NamedTuple):
    """A tensor of a batch by its position, its columns (None: all), and a number by which ids are reduced (0: none)."""

    tensor: int
    columns: tuple[int, int] | None = None
    modulus: int = 0

    def read(self, arrays: dict[int, Array]) -> Ids | None:
        array = arrays.get(self.tensor)
        if array is None or (self.columns is not None and array.ndim < 2):
            return None
        ids = _as_ids(array if self.columns is None else array[:, slice(*self.columns)])
        return ids % self.modulus if self.modulus else ids


class IdColumns:
    """The sources of each table's ids in the batches of one loader. Batches 1, 2, 4, 8 and so on are observed."""

    def __init__(self) -> None:
        self._num_batches = 0
        self._num_lookups_left = 0
        self._arrays: dict[int, Array] = {}
        self._sources: dict[int, list[_Source]] = {}
        self._observed: dict[int, list[_Source]] = {}

    def begin_batch(self, batch: object) -> dict[int, Ids]:
        """Return the ids that a batch is expected to look up, by table."""
        self._sources = self._observed or self._sources
        self._observed = {}
        self._num_batches += 1
        is_observed = self._num_batches.bit_count() == 1
        self._num_lookups_left = _MAX_LOOKUPS if is_observed else 0
        tensors = enumerate(tensors_in(batch) if is_observed or self._sources else ())
        arrays = {index: tensor.numpy() for index, tensor in tensors if _may_hold_ids(tensor)}
        self._arrays = arrays if is_observed else {}
        expected = {}
        for table, sources in self._sources.items():
            if parts := [ids for source in sources if (ids := source.read(arrays)) is not None]:
                expected[table] = parts[0] if len(parts) == 1 else np.concatenate(parts)
        return expected

    def observe(self, table: int, ids: Ids, num_rows: int) -> None:
        """Record a lookup of the current batch in a table of ``num_rows``."""
        if not self._num_lookups_left:
            return
        self._num_lookups_left -= 1
        flat = ids.reshape(-1)
        for modulus in (0, num_rows) if num_rows < ANY_ID else (0,):
            for source in self._candidates(flat, modulus):
                if (found := source.read(self._arrays)) is not None and np.array_equal(found, flat):
                    if source not in self._observed.setdefault(table, []):
                        self._observed[table].append(source)
                    return

    def _candidates(self, ids: Ids, modulus: int) -> Iterator[_Source]:
        """The tensors of the right size, and the runs of columns whose first value fits in every sample."""
        for index, array in self._arrays.items():
            if array.size == ids.size:
                yield _Source(index, None, modulus)
            elif array.ndim > 1 and array.size > ids.size and array.shape[1] <= _MAX_COLUMNS:
                width, rest = divmod(ids.size, len(array) * math.prod(array.shape[2:]))
                if rest:
                    continue
                some = array[:16].reshape(len(array[:16]), array.shape[1], -1)[:, :, 0]
                firsts = _as_ids(some).reshape(some.shape)
                fits = (firsts % modulus if modulus else firsts) == ids.reshape(len(array), -1)[:16, :1]
                for begin in np.flatnonzero(fits.all(axis=0)).tolist():
                    yield _Source(index, (begin, begin + width), modulus)


def _may_hold_ids(tensor: torch.Tensor) -> bool:
    is_plain = type(tensor) is torch.Tensor and tensor.layout is torch.strided and not tensor.is_nested
    if not is_plain or not tensor.is_cpu or tensor.requires_grad:
        return False
    return tensor.dtype in _INTEGERS or (tensor.dtype in _FLOATS and tensor.dim() <= 2)


def _as_ids(array: Array) -> Ids:
    if array.dtype == np.int64:
        return array.flatten()
    with np.errstate(invalid="ignore"):  # NaN
        return array.astype(np.int64).reshape(-1)


def host_ids(ids: Any) -> Ids:
    """Ids of any type and device as an array, which may share their memory."""
    tensor = ids if isinstance(ids, torch.Tensor) else torch.as_tensor(ids, device="cpu")
    if not (tensor.is_cpu and tensor.dtype is torch.int64):
        tensor = tensor.detach().cpu().long()
    array: Ids = tensor.numpy()
    return array


class UniqueIds:
    """The deduplicated ids of a lookup.

    Args:
        ids: of any shape. They are copied, because the script may change them.

    Attributes:
        given: the bytes of the ids.
        unique: the distinct ids, ascending.
        inverse: the index of each id in ``unique``, flattened.
    """

    def __init__(self, ids: Ids) -> None:
        self.given = ids.tobytes()
        unique = np.empty(ids.size, np.int64)
        self.inverse = np.empty(ids.size, np.int64)
        self.unique = unique[: kernels.unique_ids(np.frombuffer(self.given, np.int64), unique, self.inverse)]

    def within(self, num_rows: int) -> Ids:
        """The distinct ids that a table of this size has; `unique` itself if it has all."""
        unique = self.unique
        if not unique.size or (unique.item(0) >= 0 and unique.item(-1) < num_rows):
            return unique
        return unique[(unique >= 0) & (unique <= num_rows - 1)]


class _BatchRows:
    """The announced ids of a batch, and their rows once a lookup has needed them.

    Args:
        client: fetches the rows.
        ids: by table number. Those outside their table are left out, because the script may still correct them.
        stored_only: the tables that give zeros for an id without a stored row.

    Attributes:
        rows: by table; None until `fetch`, and again after a step has changed them.
    """

    def __init__(self, client: RowClient, ids: Mapping[int, Ids], stored_only: Collection[int]) -> None:
        self.rows: dict[int, Array] | None = None
        self._client = client
        self._given = ids
        self._stored_only = stored_only
        self._request: Request | None = None

    @cached_property
    def ids(self) -> dict[int, UniqueIds]:
        """The deduplicated ids, by table."""
        return {table: UniqueIds(own) for table, own in self._given.items()}

    @cached_property
    def _wanted(self) -> dict[int, Ids]:
        return {table: own.within(self._client.tables[table].num_rows) for table, own in self.ids.items()}

    def request(self, *, early: bool = False) -> None:
        """Request the rows, unless that is done. ``early``: a step comes first, so fetch again what it changes."""
        if self._request is None and self._given:
            self._request = self._client.request(self._wanted, early=early, stored_only=self._stored_only)

    def find(self, table: int, unique: Ids, *, stored_only: bool) -> Ids | slice | None:
        """Where some sorted ids are among the rows of a table; None if any is missing."""
        if table not in self._given or stored_only != (table in self._stored_only):
            return None
        known = self._wanted[table]
        if unique is known:
            return slice(None)
        places = known.searchsorted(unique)
        return places if places[-1] < known.size and np.array_equal(known[places], unique) else None

    def fetch(self) -> dict[int, Array]:
        """Wait for the rows as they are after all steps of this worker."""
        self.request()
        assert self._request is not None
        self.rows, self._request = self._client.wait(self._request), None
        return self.rows

    def cancel(self) -> None:
        """Complete a pending request, so that the servers stop tracking it, and forget the rows."""
        if self._request is not None:
            self.fetch()
        self.rows = None


class Lookups:
    """The lookups of one worker.

    Args:
        client: fetches rows.
        modules: the tables, by number; each is a `ServerTable`.
        metrics: times the worker.
        advises: this worker logs the advice for all.
    """

    def __init__(self, client: RowClient, modules: Sequence[Any], metrics: StepMetrics, *, advises: bool) -> None:
        self._client = client
        self._modules = modules
        self._numbers = {module: number for number, module in enumerate(modules)}
        self._metrics = metrics
        self._advises = advises
        self._announced: dict[str, _BatchRows] = {}
        """The rows of the current batch, by who named them: the loader or the script."""
        self._next: tuple[object, _BatchRows] | None = None
        """What ``rows=`` returned for the next batch, and its prefetch."""
        self._columns: dict[int, IdColumns] = defaultdict(IdColumns)
        """By loader."""
        self._observer: IdColumns | None = None
        self._num_rows = 0
        self._num_requests = 0
        self._waited_s = 0.0
        self._num_slow_steps = 0

    def begin_batch(self, batch: LoaderBatch | None) -> None:
        """Switch to the rows of a loader's batch, and prefetch those of the next. None: the epoch has ended."""
        rows = None
        if batch is not None and self._next is not None and self._next[0] is batch.ids:
            rows, self._next = self._next[1], None
        self.cancel()
        self._announced = {}
        self._next = None
        self._observer = None
        if batch is None:
            return
        if batch.ids is None:
            self._observer = self._columns[batch.loader]
            rows = self._batch_rows(self._observer.begin_batch(batch.samples))
        self._announced["loader"] = rows or self._batch_rows(self._by_number(batch.ids or {}))
        self._announced["loader"].request()
        if batch.next_ids is not None and self._client.gains_by_prefetch:
            self._next = batch.next_ids, self._batch_rows(self._by_number(batch.next_ids))
            self._next[1].request(early=True)

    def announce(self, ids: Mapping[int, Ids]) -> None:
        """Take the ids that the script is about to look up, by table."""
        self._announced["script"] = self._batch_rows(ids)

    def deduplicate(self, table: int, ids: Ids) -> UniqueIds:
        """Deduplicate the ids of a lookup, unless that was done when they were announced."""
        if self._observer is not None and ids.size:
            self._observer.observe(table, ids, self._modules[table].num_embeddings)
        for batch in self._announced.values():
            if (known := batch.ids.get(table)) is not None and known.given == ids.tobytes():
                return known
        return UniqueIds(ids)

    def rows(self, table: int, unique: Ids, *, exact: bool, stored_only: bool) -> Array:
        """Return the rows of sorted ids; `RowClient.request` describes the options. The caller must not change them."""
        self._num_rows += unique.size
        if not unique.size:
            return np.empty((0, self._modules[table].embedding_dim), np.float32)
        if not exact:
            for batch in self._announced.values():
                if (places := batch.find(table, unique, stored_only=stored_only)) is not None:
                    rows = (batch.rows or self._wait(batch.fetch))[table]
                    return rows if isinstance(places, slice) else rows.take(places, axis=0)
            self._num_requests += 1
        zeroed = [table] if stored_only else []
        return self._wait(lambda: self._client.look_up({table: unique}, exact=exact, stored_only=zeroed))[table]

    def expire(self) -> None:
        """Forget the rows that lookups have taken, because they have changed. Pending requests stay valid."""
        for batch in self._announced.values():
            batch.rows = None

    def cancel(self) -> None:
        """Forget all rows, prefetched ones too. The ids stay, so that one request fetches the rows again."""
        for batch in self._announced.values():
            batch.cancel()
        if self._next is not None:
            self._next[1].cancel()

    def end_step(self) -> tuple[int, float]:
        """Return the distinct rows per lookup, summed over the step, and the seconds spent waiting for them."""
        self._num_slow_steps = self._num_slow_steps + 1 if self._num_requests >= _MANY_REQUESTS else 0
        if self._advises and self._num_slow_steps == _ADVICE_STEPS:
            self._advises = False
            logger.warning(
                "a step waits for %d separate lookups in embedding tables, whose ids are not columns of the batch;"
                " name the ids with the loader's rows= or with ht.request_rows, so that one request fetches all",
                self._num_requests,
            )
        totals = self._num_rows, self._waited_s
        self._num_rows = 0
        self._num_requests = 0
        self._waited_s = 0.0
        return totals

    def _wait(self, fetch: Callable[[], dict[int, Array]]) -> dict[int, Array]:
        began_s = time.monotonic()
        with self._metrics.waiting():
            rows = fetch()
        self._waited_s += time.monotonic() - began_s
        return rows

    def _batch_rows(self, ids: Mapping[int, Ids]) -> _BatchRows:
        # A script may enter no_grad only inside its loop, so the module's mode is the better prediction.
        stored_only = {table for table in ids if self._modules[table].zeroes_unseen(records_gradient=False)}
        return _BatchRows(self._client, ids, stored_only)

    def _by_number(self, ids: Mapping[Any, torch.Tensor]) -> dict[int, Ids]:
        for table in ids.keys() - self._numbers.keys():
            # A layer of torch may have been too small to be converted.
            if not isinstance(table, torch.nn.Embedding | torch.nn.EmbeddingBag) or not table.weight.numel():
                raise ConfigError(
                    f"cannot prefetch rows: {table!r} is no embedding table of the job; the loader's rows= must name"
                    " tables of the model"
                )
        return {self._numbers[table]: host_ids(own) for table, own in ids.items() if table in self._numbers}
