"""Worker-side client of embedding tables, whose rows are partitioned over the servers.

lookup  each server gets the ids that it owns, of all tables, and responds with their rows
push    each server gets its ids and gradients, and applies them once all members of the group have pushed
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from hpcps.comm.channel import Array, BulkMessage, Bytes, RequestHandle
from hpcps.core.codecs import Codec
from hpcps.core.units import MiB
from hpcps.embedding.load_monitor import RowLoadMonitor
from hpcps.embedding.partition import RowPartition, initial_partition
from hpcps.embedding.priority import Ids, PushRounds, PushScheduler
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
from hpcps.protocol.batch_messages import RowMigrationRequest
from hpcps.protocol.table_spec import TableSpec
from hpcps.worker.client import WorkerClient

__all__ = ["Ids", "RowClient"]

_Indices: TypeAlias = list[list[npt.NDArray[np.intp]]]
"""By server and table: the ascending indices of the server's ids among all given ids of that table."""

_MIGRATION_BYTES, _MIGRATION_FRAC = 64 * MiB, 0.01
"""Bytes of rows scanned per round of a migration; with bounded memory, a fraction of ``tables.memory_bytes``."""


@dataclass(slots=True, kw_only=True)
class _Pending:
    """A pending request, whose rows are filled in as the responses arrive.

    Args:
        num_missing: outstanding responses.
        indices: where each server's rows belong.
        rows: the result, by table.
        exact: the rows arrive uncompressed.
    """

    num_missing: int
    indices: _Indices = field(default_factory=list)
    rows: dict[int, Array] = field(default_factory=dict)
    exact: bool = False


class RowClient:
    """A worker's client of the embedding tables.

    Args:
        client: the worker's client.
        tables: all tables of the job.
    """

    def __init__(self, client: WorkerClient, tables: Sequence[TableSpec]) -> None:
        self._client = client
        self._tables = tuple(tables)
        self._servers = client.roles.servers
        self._clock = (-1, 0)
        """The generation, and this worker's number of pushes in it."""
        self._num_steps = 0
        self._scheduler = PushScheduler(client, tables)
        facts = client.control.facts
        self._partition = initial_partition([facts[server].bytes_per_s for server in sorted(facts)] or [1.0])
        self._proposed: RowPartition | None = None
        """The partition to switch to at the workers' next rendezvous."""
        is_monitor = len(self._servers) > 1 and client.rank == client.roles.workers[0]
        self._monitor = RowLoadMonitor(client.config.routing, len(self._servers)) if is_monitor else None
        self._num_requests = 0
        self._pending: dict[int, _Pending] = {}
        """By request number."""
        self._prefetched: dict[int, Mapping[int, Ids]] = {}
        """By prefetch request: its ids, whose rows may still change before they are needed."""
        self._refreshed: dict[int, tuple[int, int]] = {}
        """By prefetch request: this worker's clock at its final refresh."""
        client.control.on_bulk = self._on_bulk

    def send_partition(self) -> None:
        """Send the initial partition to the servers. One worker calls this before any lookup."""
        self._migrate(self._partition)

    def look_up(self, ids: Mapping[int, Ids], *, exact: bool = False) -> dict[int, Array]:
        """Fetch rows, by table number, as they are after all steps of this worker."""
        return self.wait(self.request(ids, exact=exact))

    def request(self, ids: Mapping[int, Ids], *, early: bool = False, exact: bool = False) -> int:
        """Request rows and return the request number.

        Args:
            ids: the row ids, by table number.
            early: prefetch rows that are needed after future steps; the ids of each table must be sorted.
            exact: bypass the tables' codecs.
        """
        indices = self._split_by_server(ids)
        rows = {
            table: np.empty((own.size, self._tables[table].dim), np.float32) for table, own in ids.items() if own.size
        }
        number = self._register(_Pending(num_missing=len(self._servers), indices=indices, rows=rows, exact=exact))
        self._request(number, ids, indices, early=early)
        if early:
            self._prefetched[number] = ids
        return number

    def _refresh(self, number: int, *, early: bool = False) -> None:
        """Request the prefetched rows that have changed. Unless ``early``, this is the final refresh."""
        if number not in self._refreshed:
            self._pending[number].num_missing += len(self._servers)
            self._request(number, {}, self._split_by_server({}), early=early, is_refresh=True)
            if not early:
                self._refreshed[number] = self._clock

    def wait(self, number: int) -> dict[int, Array]:
        """Wait for a request. Returns its rows by table, in the order of its ids, after all steps of this worker."""
        if number in self._prefetched:
            self._refresh(number)
        ids = self._prefetched.pop(number, {})
        clock = self._refreshed.pop(number, self._clock)
        found = self._wait(number)
        self._generation()
        return found if clock == self._clock else self.look_up(ids)

    def _request(
        self, number: int, ids: Mapping[int, Ids], indices: _Indices, *, early: bool = False, is_refresh: bool = False
    ) -> None:
        for rank, per_table in zip(self._servers, indices, strict=True):
            header = RowRequest(
                number=number,
                generation=self._generation(),
                group=self._client.group.index,
                clock=self._clock[1],
                counts=[own.size for own in per_table],
                prefetch=early,
                refresh=is_refresh,
                exact=self._pending[number].exact,
            )
            self._client.channel.bulk_parts(rank, pack_rows(header), self._encode_ids(ids, per_table))

    def _register(self, pending: _Pending) -> int:
        """Register a request and return its number."""
        self._num_requests += 1
        self._pending[self._num_requests] = pending
        return self._num_requests

    def _migrate(self, partition: RowPartition) -> None:
        """Have the servers migrate rows to match a partition; returns when all are done."""
        num_stored = self._monitor.num_stored if self._monitor is not None else 0
        num_bytes = 4 * num_stored * max(spec.dim for spec in self._tables)
        max_bytes = _MIGRATION_FRAC * self._client.config.tables.memory_bytes or _MIGRATION_BYTES
        for parts in np.array_split(np.arange(NUM_PARTS), min(1 + int(num_bytes / max_bytes), NUM_PARTS)):
            number = self._register(_Pending(num_missing=len(self._servers)))
            head = pack_rows(Repartition(number=number, ends=list(partition.ends), parts=parts.tolist()))
            for rank in self._servers:
                self._client.channel.bulk_parts(rank, head, [])
            self._wait(number)

    def _wait(self, number: int) -> dict[int, Array]:
        """Wait for the responses of all servers, and return the request's rows."""
        pending = self._pending[number]
        self._client.control.wait("rows of embedding tables", until=lambda: not pending.num_missing)
        return self._pending.pop(number).rows

    def share_needed_rows(self) -> list[RequestHandle]:
        """Start telling the group which rows this worker needs after the next step. Collective over the group."""
        return self._scheduler.share_needed(self._prefetched)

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
            share_frac: the group's fraction of a full global batch.
            num_steps: steps that the script has made.
            options: the numeric optimizer options of each table.
            renews: this is the last step before the prefetched rows are needed, so update and refresh them first.
        """
        self._generation()
        self._num_steps += 1
        touched = [table in gradients for table in range(len(self._tables))]
        codecs = [gradient_codec(spec.codec) for spec in self._tables]
        num_members = len(self._client.group.workers)
        ids = {table: own for table, (own, _) in gradients.items()}
        scheduled = self._scheduler.schedule(ids, self._prefetched) if renews else None
        rounds = scheduled or PushRounds(1, {}, self._prefetched.keys() if renews else ())
        for round_index in range(rounds.num_priority + (scheduled is not None)):
            indices = self._split_by_server(ids, {table: own == round_index for table, own in rounds.of_ids.items()})
            before = self._clock
            self._clock = (self._clock[0], self._clock[1] + 1)
            for rank, per_table in zip(self._servers, indices, strict=True):
                header = RowGradients(
                    generation=self._clock[0],
                    group=self._client.group.index,
                    clock=self._clock[1],
                    num_members=num_members,
                    share_frac=share_frac,
                    counts=[own.size for own in per_table],
                    touched=touched,
                    num_steps=num_steps,
                    options=[dict(each) for each in options],
                    is_continuation=round_index > 0,
                )
                self._send_rows(rank, header, given=gradients, indices=per_table, codecs=codecs)
            if round_index == rounds.num_priority:  # this round changes no row that was refreshed
                self._refreshed |= {number: self._clock for number, clock in self._refreshed.items() if clock == before}
            else:
                for number in self._prefetched.keys() & rounds.requests:
                    self._refresh(number, early=round_index + 1 < rounds.num_priority)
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
        codecs = [Codec.NONE] * len(self._tables)
        for rank, per_table in zip(self._servers, self._split_by_server({table: ids}), strict=True):
            header = RowValues(counts=[own.size for own in per_table])
            self._send_rows(rank, header, given={table: (ids, values)}, indices=per_table, codecs=codecs)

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

    def _split_by_server(
        self, ids: Mapping[int, Ids], only: Mapping[int, npt.NDArray[np.bool_]] | None = None
    ) -> _Indices:
        """Split ids by owning server; ``only`` is an optional mask per table."""
        none = np.empty(0, np.intp)
        num_servers = len(self._servers)
        found = [[none] * len(self._tables) for _ in self._servers]
        for table, wanted in ids.items():
            owners = self._partition.owners(wanted) if num_servers > 1 else np.zeros(wanted.size, np.uint8)
            for server in range(num_servers):
                is_own = owners == server
                found[server][table] = np.flatnonzero(is_own & only[table] if only else is_own)
        return found

    def _encode_ids(self, ids: Mapping[int, Ids], indices: Sequence[npt.NDArray[np.intp]]) -> list[Bytes]:
        return [encode_ids(_gather(ids[table], indices[table]), self._tables[table].num_rows) for table in sorted(ids)]

    def _send_rows(
        self,
        rank: int,
        header: RowGradients | RowValues,
        *,
        given: Mapping[int, tuple[Ids, Array]],
        indices: Sequence[npt.NDArray[np.intp]],
        codecs: Sequence[Codec],
    ) -> None:
        """Send a server the ids and rows at the given indices, by table. Uncompressed rows are copied only once."""
        ids = self._encode_ids({table: own for table, (own, _) in given.items()}, indices)
        sizes = {table: rows_bytes(codecs[table], indices[table].size, self._tables[table].dim) for table in given}
        offset = sum(own.size for own in ids)
        body, then = self._client.channel.borrow(rank, offset + sum(sizes.values()))
        if ids:
            np.concatenate(ids, out=body[:offset])
        for table, size in sorted(sizes.items()):
            rows = given[table][1]
            own = indices[table]
            dim = self._tables[table].dim
            part = body[offset : offset + size]
            if codecs[table] is Codec.NONE and own.size < len(rows):  # without "clip", numpy buffers the output
                rows.take(own, axis=0, out=part.view(np.float32).reshape(-1, dim), mode="clip")
            else:
                part[:] = encode_rows(codecs[table], _gather(rows, own).ravel(), dim)
            offset += size
        self._client.channel.bulk(rank, pack_rows(header), body, then=then)

    def _on_bulk(self, bulk: BulkMessage) -> None:
        """Handle a server's response. A refresh always arrives after the first response to its request."""
        response: RowResponse = unpack_rows(bulk.head)
        pending = self._pending[response.number]
        server = self._servers.index(bulk.source)
        offset = 4 * sum(response.changed)
        changed = bulk.body[:offset].view(np.uint32)
        for table in sorted(pending.rows):
            spec = self._tables[table]
            own = pending.indices[server][table]
            if response.changed:
                own = own.take(changed[: response.changed[table]])
                changed = changed[response.changed[table] :]
            codec = Codec.NONE if pending.exact else spec.codec
            end = offset + rows_bytes(codec, own.size, spec.dim)
            _scatter(pending.rows[table], own, decode_rows(codec, bulk.body[offset:end], own.size, spec.dim))
            offset = end
        pending.num_missing -= 1
        if self._monitor is not None and response.num_rows:
            self._monitor.on_response(server, response)
        bulk.release()


def _scatter(rows: Array, indices: npt.NDArray[np.intp], flat: Array) -> None:
    """Scatter rows to ascending indices. Treating each row as one element is three times as fast."""
    if indices.size == len(rows):
        rows.reshape(-1)[:] = flat
    else:
        row_dtype = f"V{rows[0].nbytes}"
        rows.view(row_dtype).put(indices, flat.view(row_dtype))


def _gather(rows: Array, indices: npt.NDArray[np.intp]) -> Array:
    """Gather the rows at ascending indices."""
    return rows if indices.size == len(rows) else rows.take(indices, axis=0)
