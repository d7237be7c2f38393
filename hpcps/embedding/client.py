"""Worker-side client of embedding tables, whose rows are partitioned over the servers.

lookup  each server gets the ids that it owns, of all tables, and responds with their rows
push    each server gets its ids and gradients, and applies them once all members of the group have pushed
"""

from __future__ import annotations

import itertools
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import msgspec
import numpy as np

from hpcps.comm.channel import Array, BulkMessage, Bytes, RequestHandle
from hpcps.core.codecs import Codec
from hpcps.core.units import MiB
from hpcps.embedding.banks import NO_IDS, BankIds, count_ids, make_banks, split_body, split_rows
from hpcps.embedding.partition import RowRouter, initial_partition, owners_of
from hpcps.embedding.protocol import (
    NUM_PARTS,
    Clock,
    RowGradients,
    RowRequest,
    RowResponse,
    TableCall,
    pack_rows,
    unpack_rows,
)
from hpcps.embedding.rounds import PushRounds
from hpcps.embedding.row_codec import decode_rows, encode_rows, gradient_codec, rows_bytes
from hpcps.kernels.reference.rows import Ids
from hpcps.policy.routing import usable_rates
from hpcps.protocol.batch_messages import RowMigrationRequest
from hpcps.protocol.table_spec import TableSpec
from hpcps.worker.client import WorkerClient

__all__ = ["Ids", "Request", "RowClient"]

_Places: TypeAlias = list[Ids | None]
"""By bank: the ascending places of some ids among all given ones; None: all of them."""

_MIGRATION_BYTES, _MIGRATION_FRAC = 64 * MiB, 0.01
"""Bytes of rows scanned per round of a migration; with bounded memory, a fraction of ``tables.memory_bytes``."""
_LISTED_IDS = 1 << 22
"""Stored ids and state values per request for them, which bounds the size of a response."""


@dataclass(slots=True, kw_only=True)
class Request:
    """A pending request, whose rows are filled in as the responses arrive.

    Args:
        number: identifies it in the responses.
        num_missing: outstanding responses.
        ids: the requested ids, by bank.
        places: where each server's rows belong.
        rows: the result, by bank.
        exact: the rows arrive uncompressed.
        stored_only: the tables that give zeros for an id without a stored row.
        clock: this worker's clock when it was made or refreshed; None: a prefetch, whose rows may still change.
        cached: by table, the ids that `CachedRows` has requested, the mask of the others, and their rows.
        results: the responses to a `TableCall`, with their bodies.
    """

    number: int = field(default_factory=itertools.count(1).__next__)
    num_missing: int = 0
    ids: list[BankIds] = field(default_factory=list)
    places: list[_Places] = field(default_factory=list)
    rows: list[Array] = field(default_factory=list)
    exact: bool = False
    stored_only: tuple[int, ...] = ()
    clock: Clock | None = None
    cached: dict[int, tuple[Ids, Array, Array]] = field(default_factory=dict)
    results: list[tuple[RowResponse, Bytes]] = field(default_factory=list)


class RowClient:
    """A worker's client of the embedding tables."""

    def __init__(self, client: WorkerClient, tables: Sequence[TableSpec]) -> None:
        self._client = client
        self.tables = tuple(tables)
        self._banks = make_banks(tables)
        self._servers = client.roles.servers
        self._num_pushes: Counter[int] = Counter()
        """By generation."""
        self._num_steps = 0
        facts = client.control.facts
        rates = [facts[server].bytes_per_s for server in sorted(facts)] or [1.0]
        self._partition = initial_partition(usable_rates(rates, client.channel.slowest_link_bytes_per_s))
        self._proposed: Ids | None = None
        """The partition to switch to at the workers' next rendezvous."""
        self._router = None
        if len(self._servers) > 1 and client.rank == client.roles.workers[0]:
            row_bytes = 4 * max((spec.dim for spec in tables), default=0)
            self._router = RowRouter(client.config.routing, rates, self._partition, row_bytes=row_bytes)
        self._pending: dict[int, Request] = {}
        """By request number."""
        self._rounds = PushRounds(client, tables)
        client.control.on_bulk = self._on_bulk

    @property
    def gains_by_prefetch(self) -> bool:
        """True if rows come over a network or from a disk. Else it costs more to track their changes than to wait."""
        return self._client.channel.slowest_link_bytes_per_s > 0 or self._client.config.tables.memory_bytes > 0

    def look_up(
        self, ids: Mapping[int, Ids], *, exact: bool = False, stored_only: Collection[int] = ()
    ) -> dict[int, Array]:
        """Fetch rows, by table number, as they are after all steps of this worker."""
        return self.wait(self.request(ids, exact=exact, stored_only=stored_only))

    def request(
        self, ids: Mapping[int, Ids], *, early: bool = False, exact: bool = False, stored_only: Collection[int] = ()
    ) -> Request:
        """Request rows with one message to each server.

        Args:
            ids: the row ids, by table number.
            early: prefetch rows that are needed after future steps; the ids of each table must be sorted.
            exact: bypass the tables' codecs.
            stored_only: the tables that give zeros for an id without a stored row, instead of its initial values.
        """
        wanted = [bank.concat({table: [own] for table, own in ids.items()}) for bank in self._banks]
        rows = [np.empty((each.ids.size, each.bank.dim), np.float32) for each in wanted]
        request = Request(ids=wanted, rows=rows, exact=exact, stored_only=tuple(stored_only))
        self._send_request(request, early=early)
        return request

    def wait(self, request: Request) -> dict[int, Array]:
        """Wait for a request. Returns its rows by table, in the order of its ids, after all steps of this worker."""
        if request.clock is None:
            self._send_request(request, is_refresh=True)
        self._wait(request)
        if request.clock != self._clock:  # a further step has changed the rows
            self._send_request(request)
            self._wait(request)
        pairs = zip(request.ids, request.rows, strict=True)
        return {table: rows[span] for ids, rows in pairs for table, span in ids.spans() if span.stop > span.start}

    @property
    def _clock(self) -> Clock:
        generation = self._client.grouping.generation
        return Clock(generation, self._client.group.index, self._num_pushes[generation])

    def _send_request(self, request: Request, *, early: bool = False, is_refresh: bool = False) -> None:
        self._pending[request.number] = request
        request.num_missing += len(self._servers)
        request.clock = None if early else self._clock
        request.places = request.places if is_refresh else self._split_by_server(request.ids)
        for rank, places in zip(self._servers, request.places, strict=True):
            ids = [each.select(NO_IDS if is_refresh else own) for each, own in zip(request.ids, places, strict=True)]
            header = RowRequest(
                number=request.number,
                clock=self._clock,
                counts=count_ids(ids),
                prefetch=early,
                refresh=is_refresh,
                exact=request.exact,
                stored_only=request.stored_only,
            )
            self._client.channel.bulk_parts(rank, pack_rows(header), [each.encode() for each in ids])

    def _wait(self, request: Request) -> list[tuple[RowResponse, Bytes]]:
        """Wait for the responses of all servers, and return those to a call."""
        self._client.control.wait("rows of embedding tables", until=lambda: not request.num_missing)
        return self._pending.pop(request.number).results

    def share_prefetches(self) -> list[RequestHandle]:
        """Start telling the group which rows this worker needs after the next step. Collective over the group."""
        return self._rounds.share({each.number: each.ids for each in self._prefetches()})

    def _prefetches(self) -> list[Request]:
        return [each for each in self._pending.values() if each.clock is None]

    def push(
        self,
        gradients: Mapping[int, Sequence[tuple[Ids, Array]]],
        *,
        share_frac: float,
        num_steps: int,
        options: list[dict[str, float]],
        renews: bool = False,
    ) -> None:
        """Push this member's contribution to its group's step. Every member must push, even without rows.

        Args:
            gradients: by table, pairs of ids and their gradients; the members' gradients sum to the group's mean.
            share_frac: the group's fraction of the global batch.
            num_steps: steps that the script has made.
            options: the numeric optimizer options of each table.
            renews: this is the last step before the prefetched rows are needed, so refresh them.
        """
        self._num_steps += 1
        header = RowGradients(
            clock=self._clock,
            num_members=len(self._client.group.workers),
            share_frac=share_frac,
            counts=[],
            touched=[table in gradients for table in range(len(self.tables))],
            num_steps=num_steps,
            options=options,
        )
        by_table = {table: [own for own, _ in pairs] for table, pairs in gradients.items()}
        ids = [bank.concat(by_table) for bank in self._banks]
        rows = [[own for table in bank.tables for _, own in gradients.get(table, ())] for bank in self._banks]
        rounds = self._rounds.split(ids) if renews else []
        needed = [each for each in self._prefetches() if rounds and each.number in self._rounds.requests]
        for index, masks in enumerate(rounds or [[]]):
            self._num_pushes[self._clock.generation] += 1
            header = msgspec.structs.replace(header, clock=self._clock, continues=index > 0)
            num_left = len(rounds) - 1 - index
            for each in needed:
                if num_left:
                    self._send_request(each, early=num_left > 1, is_refresh=True)
                else:
                    each.clock = self._clock
            # The last round must not take the server's link from other members' earlier ones.
            for rank, places in zip(self._servers, self._split_by_server(ids, masks), strict=True):
                self._send_gradients(rank, header, ids=ids, rows=rows, places=places, blocks=num_left == 1)
        if renews:
            for each in self._prefetches():
                self._send_request(each, is_refresh=True)
        if self._router and self._proposed is None and (found := self._router.end_step(time.monotonic())):
            self._proposed, reason = found
            request = RowMigrationRequest(rank=self._client.rank, generation=self._clock.generation, reason=reason)
            self._client.control.send_to_coordinator(request)

    def migrate(self) -> None:
        """Migrate rows if the first worker proposed it. Collective over the workers, once their steps are applied."""
        if self._proposed is not None:
            self._partition, self._proposed = self._proposed, None
            self.send_partition()
        if len(self._servers) > 1:
            self._client.broadcast(self._partition)

    def send_partition(self) -> None:
        """Have the servers migrate rows to match this worker's partition, while no worker uses any."""
        max_bytes = _MIGRATION_FRAC * self._client.config.tables.memory_bytes or _MIGRATION_BYTES
        for parts in _split_parts(self._router.stored_bytes / max_bytes if self._router else 0):
            self.call("migrate", [[self._partition]] * len(self._servers), parts=parts)

    def call(
        self, action: Any, bodies: Sequence[Sequence[Array]] = (), **fields: Any
    ) -> list[tuple[RowResponse, Bytes]]:
        """Send each server a `TableCall`, with its entry of ``bodies`` if any, and return the responses."""
        return self._wait(self._start_call(action, bodies, **fields))

    def count_stored(self, table: int) -> int:
        """The number of a table's stored rows after all steps of this worker."""
        self.flush()
        return sum(response.num_stored for response, _ in self.call("list", table=table))

    def read_stored(self, table: int, *, state_dim: int = 0) -> Iterator[tuple[RowResponse, Ids, Array]]:
        """Yield responses with pieces of a table's stored ids, and their optimizer state if its width is given."""
        for parts in _split_parts(self.count_stored(table) * (1 + state_dim) / _LISTED_IDS):
            for response, body in self.call("read_state" if state_dim else "list", table=table, parts=parts):
                ids, state = split_rows(body, state_dim)
                yield response, ids, state.reshape(ids.size, state_dim)

    def write(self, action: str, table: int, chunks: Iterable[tuple[Ids, Array]]) -> None:
        """Send chunks of ids with their rows or state, each while the servers store the previous one."""
        previous = self._start_call(action, (), table=table)  # without rows
        for ids, rows in chunks:
            owners = owners_of(ids, self._partition)
            masks: list[Any] = [owners == each for each in range(len(self._servers))] if owners.any() else [slice(None)]
            previous, earlier = (
                self._start_call(action, [[ids[own], rows[own]] for own in masks], table=table),
                previous,
            )
            self._wait(earlier)
        self._wait(previous)

    def _start_call(self, action: Any, bodies: Sequence[Sequence[Array]], **fields: Any) -> Request:
        request = Request(num_missing=len(self._servers), clock=self._clock)
        self._pending[request.number] = request
        head = pack_rows(TableCall(action=action, number=request.number, **fields))
        for rank, parts in itertools.zip_longest(self._servers, bodies):
            self._client.channel.bulk_parts(rank, head, parts or [])
        return request

    def barrier(self) -> None:
        """Wait until the servers have applied everything that any worker sent. Collective over the workers."""
        self.flush()
        self._client.wait_for_workers("the other workers to load embedding rows")

    def flush(self) -> None:
        """Wait until all steps of this worker's group are applied."""
        self.look_up({})

    def _split_by_server(self, ids: Sequence[BankIds], masks: Sequence[Array] = ()) -> list[_Places]:
        """Split ids by owning server; with a mask for each bank, only those that it selects."""
        if len(self._servers) == 1:
            return [[np.flatnonzero(mask) for mask in masks] if masks else [None] * len(ids)]
        owners = [owners_of(each.ids, self._partition) for each in ids]
        for own, mask in zip(owners, masks, strict=False):
            own[~mask] = len(self._servers)
        return [[np.flatnonzero(own == server) for own in owners] for server in range(len(self._servers))]

    def _send_gradients(
        self,
        rank: int,
        header: RowGradients,
        *,
        ids: Sequence[BankIds],
        rows: list[list[Array]],
        places: _Places,
        blocks: bool,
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
            if part.size and bank.codec is Codec.NONE:
                _gather(pieces, own, out=part.view(np.float32).reshape(-1, bank.dim))
            elif part.size:
                part[:] = encode_rows(gradient_codec(bank.codec), _gather(pieces, own).ravel(), bank.dim)
        head = pack_rows(msgspec.structs.replace(header, counts=count_ids(chosen)))
        self._client.channel.bulk(rank, head, body, then=then, blocks=blocks)

    def _on_bulk(self, bulk: BulkMessage) -> None:
        """Handle a server's response. A refresh always arrives after the first response to its request."""
        response: RowResponse = unpack_rows(bulk.head)
        # A further optimizer may have replaced the client that made the request.
        pending = self._pending.get(response.number) or Request()
        if not pending.ids:
            pending.results.append((response, bulk.body.copy()))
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
        if self._router and response.num_rows:
            self._router.responses[server] = response
        bulk.release()


def _split_parts(num_rounds: float) -> list[tuple[int, int]]:
    """Split the parts of a table into more than this many ranges, if it has enough."""
    size = max(1, NUM_PARTS // (1 + int(num_rounds)))
    return [(first, min(size, NUM_PARTS - first)) for first in range(0, NUM_PARTS, size)]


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
