"""Worker-side client of embedding tables, whose rows are partitioned over the servers.

lookup  each server gets the ids that it owns, of all tables, and responds with their rows
push    each server gets its ids and gradients, and applies them once all members of the group have pushed
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TypeAlias

import numpy as np

from hpcps.comm.channel import Array, BulkMessage
from hpcps.core.codecs import Codec
from hpcps.core.units import MiB
from hpcps.embedding.banks import BankIds, count_ids, make_banks, split_body
from hpcps.embedding.load_monitor import RowLoadMonitor
from hpcps.embedding.partition import RowPartition, initial_partition
from hpcps.embedding.protocol import (
    NUM_PARTS,
    Repartition,
    RowGradients,
    RowRequest,
    RowResponse,
    RowValues,
    pack_rows,
    unpack_rows,
)
from hpcps.embedding.row_codec import decode_rows, encode_ids, encode_rows, gradient_codec, rows_bytes
from hpcps.kernels.reference.rows import Ids
from hpcps.protocol.batch_messages import RowMigrationRequest
from hpcps.protocol.table_spec import RowInit, TableSpec
from hpcps.worker.client import WorkerClient

__all__ = ["Ids", "RowClient"]

_Places: TypeAlias = list[Ids | None]
"""By bank: the ascending places of some ids among all given ones; None: all of them."""

_REQUEST_NUMBERS = itertools.count(1)
_MIGRATION_BYTES, _MIGRATION_FRAC = 64 * MiB, 0.01
"""Bytes of rows scanned per round of a migration; with bounded memory, a fraction of ``tables.memory_bytes``."""
_LISTED_IDS = 1 << 22
"""Stored ids per request for them, which bounds the size of a response."""


@dataclass(slots=True, kw_only=True)
class _Pending:
    """A pending request, whose rows are filled in as the responses arrive.

    Args:
        num_missing: outstanding responses.
        ids: the requested ids, by bank.
        places: where each server's rows belong.
        rows: the result, by bank.
        exact: the rows arrive uncompressed.
        stored_only: the tables that give zeros for an id without a stored row.
        listed: as in `RowRequest`.
        listings: the responses to that, with their ids.
    """

    num_missing: int
    ids: list[BankIds] = field(default_factory=list)
    places: list[_Places] = field(default_factory=list)
    rows: list[Array] = field(default_factory=list)
    exact: bool = False
    stored_only: tuple[int, ...] = ()
    listed: tuple[int, int, int] | None = None
    listings: list[tuple[RowResponse, Ids]] = field(default_factory=list)


class RowClient:
    """A worker's client of the embedding tables."""

    def __init__(self, client: WorkerClient, tables: Sequence[TableSpec]) -> None:
        self._client = client
        self.tables = tuple(tables)
        self._banks = make_banks(tables)
        self._no_ids = [bank.concat({}) for bank in self._banks]
        self._servers = client.roles.servers
        self._clock = (-1, 0)
        """The generation, and this worker's number of pushes in it."""
        self._num_steps = 0
        facts = client.control.facts
        self._partition = initial_partition([facts[server].bytes_per_s for server in sorted(facts)] or [1.0])
        self._proposed: RowPartition | None = None
        """The partition to switch to at the workers' next rendezvous."""
        is_monitor = len(self._servers) > 1 and client.rank == client.roles.workers[0]
        self._monitor = RowLoadMonitor(client.config.routing, len(self._servers)) if is_monitor else None
        self._pending: dict[int, _Pending] = {}
        """By request number."""
        self._prefetched: set[int] = set()
        """The prefetch requests, whose rows may still change before they are needed."""
        self._refreshed: dict[int, tuple[int, int]] = {}
        """By request: this worker's clock when it was made or, for a prefetch, at its refresh."""
        client.control.on_bulk = self._on_bulk

    @property
    def gains_by_prefetch(self) -> bool:
        """True if rows come over a network or from a disk. Else it costs more to track their changes than to wait."""
        return self._client.channel.slowest_link_bytes_per_s > 0 or self._client.config.tables.memory_bytes > 0

    def send_partition(self) -> None:
        """Send the initial partition to the servers. One worker calls this before any lookup."""
        self._migrate(self._partition)

    def look_up(
        self, ids: Mapping[int, Ids], *, exact: bool = False, stored_only: Collection[int] = ()
    ) -> dict[int, Array]:
        """Fetch rows, by table number, as they are after all steps of this worker."""
        return self.wait(self.request(ids, exact=exact, stored_only=stored_only))

    def request(
        self, ids: Mapping[int, Ids], *, early: bool = False, exact: bool = False, stored_only: Collection[int] = ()
    ) -> int:
        """Request rows with one message to each server, and return the request number.

        Args:
            ids: the row ids, by table number.
            early: prefetch rows that are needed after future steps; the ids of each table must be sorted.
            exact: bypass the tables' codecs.
            stored_only: the tables that give zeros for an id without a stored row, instead of its initial values.
        """
        wanted = [bank.concat(ids) for bank in self._banks]
        pending = _Pending(
            num_missing=0,
            ids=wanted,
            places=self._split_by_server(wanted),
            rows=[np.empty((each.ids.size, each.bank.dim), np.float32) for each in wanted],
            exact=exact,
            stored_only=tuple(stored_only),
        )
        number = self._register(pending)
        self._request(number, early=early)
        if early:
            self._prefetched.add(number)
        else:
            self._refreshed[number] = self._clock
        return number

    def count_stored(self, table: int) -> int:
        """The number of a table's stored rows."""
        return sum(response.num_stored for response, _ in self._list(table, 0, 0))

    def list_stored(self, table: int) -> tuple[Ids, RowInit]:
        """The ascending ids of a table's stored rows after all steps of this worker, and what generates the others."""
        num_requests = min(1 + self.count_stored(table) // _LISTED_IDS, NUM_PARTS)
        ranges = np.array_split(np.arange(NUM_PARTS), num_requests)
        listings = [each for parts in ranges for each in self._list(table, int(parts[0]), len(parts))]
        ids = np.concatenate([own for _, own in listings])
        ids.sort()
        initial = listings[0][0].initial
        assert initial is not None  # as in every listing
        return ids, initial

    def _list(self, table: int, first: int, num_parts: int) -> list[tuple[RowResponse, Ids]]:
        places = self._split_by_server(self._no_ids)
        number = self._register(
            _Pending(num_missing=0, ids=self._no_ids, places=places, listed=(table, first, num_parts))
        )
        self._request(number)
        return self._wait(number).listings

    def _refresh(self, number: int) -> None:
        """Request the prefetched rows that have changed, once."""
        if number not in self._refreshed:
            self._request(number, is_refresh=True)
            self._refreshed[number] = self._clock

    def wait(self, number: int) -> dict[int, Array]:
        """Wait for a request. Returns its rows by table, in the order of its ids, after all steps of this worker."""
        self._prefetched.discard(number)
        self._refresh(number)
        self._generation()
        if self._refreshed.pop(number) != self._clock:  # a further step has changed the rows
            self._pending[number] = self._wait(number)
            self._pending[number].places = self._split_by_server(self._pending[number].ids)
            self._request(number)
        pending = self._wait(number)
        pairs = zip(pending.ids, pending.rows, strict=True)
        return {table: rows[span] for ids, rows in pairs for table, span in ids.spans() if span.stop > span.start}

    def _request(self, number: int, *, early: bool = False, is_refresh: bool = False) -> None:
        pending = self._pending[number]
        pending.num_missing += len(self._servers)
        for rank, places in zip(self._servers, pending.places, strict=True):
            ids = self._no_ids if is_refresh else list(map(BankIds.select, pending.ids, places))
            header = RowRequest(
                number=number,
                generation=self._generation(),
                group=self._client.group.index,
                clock=self._clock[1],
                counts=count_ids(ids),
                prefetch=early,
                refresh=is_refresh,
                exact=pending.exact,
                stored_only=pending.stored_only,
                listed=pending.listed,
            )
            self._client.channel.bulk_parts(rank, pack_rows(header), [each.encode() for each in ids])

    def _register(self, pending: _Pending) -> int:
        """Register a request and return its number."""
        number = next(_REQUEST_NUMBERS)
        self._pending[number] = pending
        return number

    def _migrate(self, partition: RowPartition) -> None:
        """Have the servers migrate rows to match a partition; returns when all are done."""
        num_stored = self._monitor.num_stored if self._monitor is not None else 0
        num_bytes = 4 * num_stored * max(spec.dim for spec in self.tables)
        max_bytes = _MIGRATION_FRAC * self._client.config.tables.memory_bytes or _MIGRATION_BYTES
        for parts in np.array_split(np.arange(NUM_PARTS), min(1 + int(num_bytes / max_bytes), NUM_PARTS)):
            number = self._register(_Pending(num_missing=len(self._servers)))
            head = pack_rows(Repartition(number=number, ends=list(partition.ends), parts=parts.tolist()))
            for rank in self._servers:
                self._client.channel.bulk_parts(rank, head, [])
            self._wait(number)

    def _wait(self, number: int) -> _Pending:
        """Wait for the responses of all servers, and return the completed request."""
        pending = self._pending[number]
        self._client.control.wait("rows of embedding tables", until=lambda: not pending.num_missing)
        return self._pending.pop(number)

    def push(
        self,
        gradients: Mapping[int, tuple[Ids, Array]],
        *,
        share_frac: float,
        num_steps: int,
        options: Sequence[Mapping[str, float]],
        renews: bool = False,
    ) -> None:
        """Push this member's contribution to its group's step. Every member must push, even without rows.

        Args:
            gradients: by table, the ids and a gradient row for each; the members' gradients sum to the group's mean.
            share_frac: the group's fraction of the global batch.
            num_steps: steps that the script has made.
            options: the numeric optimizer options of each table.
            renews: this is the last step before the prefetched rows are needed, so refresh them.
        """
        self._clock = self._generation(), self._clock[1] + 1
        self._num_steps += 1
        header = RowGradients(
            generation=self._clock[0],
            group=self._client.group.index,
            clock=self._clock[1],
            num_members=len(self._client.group.workers),
            share_frac=share_frac,
            counts=[],
            touched=[table in gradients for table in range(len(self.tables))],
            num_steps=num_steps,
            options=[dict(each) for each in options],
        )
        by_table = {table: own for table, (own, _) in gradients.items()}
        ids = [bank.concat(by_table) for bank in self._banks]
        rows = [[gradients[table][1] for table in bank.tables if table in gradients] for bank in self._banks]
        for rank, places in zip(self._servers, self._split_by_server(ids), strict=True):
            self._send_gradients(rank, header, ids=ids, rows=rows, places=places)
        if renews:
            for number in sorted(self._prefetched):
                self._refresh(number)
        if self._monitor is not None and self._proposed is None:
            self._proposed, reason = self._monitor.end_step(self._partition)
            if self._proposed is not None:
                self._client.control.send_to_coordinator(
                    RowMigrationRequest(rank=self._client.rank, generation=self._clock[0], reason=reason)
                )

    def migrate(self) -> None:
        """Migrate rows if the first worker proposed it. Collective over the workers, once their steps are applied."""
        if len(self._servers) == 1:
            return
        if self._proposed is not None:
            self._migrate(self._proposed)
        ends = np.array((self._proposed or self._partition).ends, np.float64)
        self._client.broadcast(ends)
        if self._proposed is not None and self._monitor is not None:
            self._monitor.reset()
        self._partition = RowPartition(ends.astype(int).tolist())
        self._proposed = None

    def load(self, table: int, ids: Ids, values: Array) -> None:
        """Overwrite rows while no worker looks any up; `settle` waits until that is done."""
        owners = self._partition.owners(ids) if len(self._servers) > 1 else None
        for server, rank in enumerate(self._servers):
            own = slice(None) if owners is None else np.flatnonzero(owners == server)
            header = RowValues(counts=[0] * table + [ids[own].size])
            parts = [encode_ids(ids[own], self.tables[table].num_rows), values[own]]
            self._client.channel.bulk_parts(rank, pack_rows(header), parts)

    def barrier(self) -> None:
        """Wait until the servers have applied everything that any worker sent. Collective over the workers."""
        self.flush()
        self._client.wait_for_workers("the other workers to load embedding rows")

    def flush(self) -> None:
        """Wait until all steps of this worker's group are applied."""
        self.look_up({})

    def _generation(self) -> int:
        """The generation of the current grouping. A new generation resets the clock."""
        generation = self._client.grouping.generation
        if generation != self._clock[0]:
            self._clock = generation, 0
        return generation

    def _split_by_server(self, ids: Sequence[BankIds]) -> list[_Places]:
        """Split ids by owning server."""
        if len(self._servers) == 1:
            return [[None] * len(ids)]
        owners = [self._partition.owners(each.ids) for each in ids]
        return [[np.flatnonzero(own == server) for own in owners] for server in range(len(self._servers))]

    def _send_gradients(
        self, rank: int, header: RowGradients, *, ids: Sequence[BankIds], rows: list[list[Array]], places: _Places
    ) -> None:
        """Send a server the ids and gradients at the given places. ``rows`` has the pieces of each bank's matrix."""
        chosen = list(map(BankIds.select, ids, places))
        encoded = [each.encode() for each in chosen]
        sizes = [sum(each.size for each in encoded)]
        sizes += [each.bank.gradient_bytes(each.ids.size) for each in chosen]
        body, then = self._client.channel.borrow(rank, sum(sizes))
        ids_part, *parts = split_body(body, sizes)
        np.concatenate(encoded, out=ids_part)
        for bank, pieces, own, part in zip(self._banks, rows, places, parts, strict=True):
            if not part.size:
                continue
            if bank.codec is Codec.NONE:
                _gather(pieces, own, out=part.view(np.float32).reshape(-1, bank.dim))
            else:
                part[:] = encode_rows(gradient_codec(bank.codec), _gather(pieces, own).ravel(), bank.dim)
        head = pack_rows(replace(header, counts=count_ids(chosen)))
        self._client.channel.bulk(rank, head, body, then=then)

    def _on_bulk(self, bulk: BulkMessage) -> None:
        """Handle a server's response. A refresh always arrives after the first response to its request."""
        response: RowResponse = unpack_rows(bulk.head)
        pending = self._pending.get(response.number)
        if pending is None:  # a further optimizer has replaced the client that made the request
            bulk.release()
            return
        if pending.listed is not None:
            pending.listings.append((response, bulk.body.copy().view(np.int64)))
        server = self._servers.index(bulk.source)
        offset = 4 * sum(response.changed)
        changed = split_body(bulk.body[:offset], [4 * count for count in response.changed])
        for index, rows in enumerate(pending.rows):
            bank = self._banks[index]
            own = pending.places[server][index]
            if changed:
                some = changed[index].view(np.uint32).astype(np.int64)
                own = some if own is None else own.take(some)
            count = len(rows) if own is None else own.size
            codec = Codec.NONE if pending.exact else bank.codec
            end = offset + rows_bytes(codec, count, bank.dim)
            if count:
                _scatter(rows, own, decode_rows(codec, bulk.body[offset:end], count, bank.dim))
            offset = end
        pending.num_missing -= 1
        if self._monitor is not None and response.num_rows:
            self._monitor.on_response(server, response)
        bulk.release()


def _scatter(rows: Array, indices: Ids | None, flat: Array) -> None:
    """Scatter rows to ascending indices. Treating each row as one element is three times as fast."""
    if indices is None or indices.size == len(rows):
        rows.reshape(-1)[:] = flat
    else:
        row_dtype = f"V{rows[0].nbytes}"
        rows.view(row_dtype).put(indices, flat.view(row_dtype))


def _gather(pieces: list[Array], places: Ids | None, *, out: Array | None = None) -> Array:
    """Gather rows of a matrix that is given in pieces. A selection joins the pieces in the list, for the next one."""
    if places is None:
        whole: Array = np.concatenate(pieces, out=out)
        return whole
    if len(pieces) > 1:
        pieces[:] = [np.concatenate(pieces)]
    return pieces[0].take(places, axis=0, out=out, mode="clip")  # without "clip", numpy buffers the output
