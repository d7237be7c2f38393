"""The server side of embedding tables: serves row lookups, applies pushed gradients, and migrates rows."""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from hpcps.comm.channel import Array, BulkMessage, Bytes
from hpcps.core.codecs import Codec
from hpcps.core.pacing import REAL_DEVICE
from hpcps.embedding.banks import BankIds, make_banks, read_ids, split_body, split_rows
from hpcps.embedding.optimizers import update_rows
from hpcps.embedding.partition import owners_of
from hpcps.embedding.protocol import (
    RowGradients,
    RowProtocol,
    RowRequest,
    RowResponse,
    TableCall,
    pack_rows,
    unpack_rows,
)
from hpcps.embedding.row_codec import decode_rows, encode_rows, gradient_codec, rows_bytes
from hpcps.embedding.store import TableStore
from hpcps.errors import version_error
from hpcps.protocol.messages import BulkKind
from hpcps.protocol.table_spec import RowInit
from hpcps.server.context import ServerContext
from hpcps.server.feature import Feature
from hpcps.server.parts import ServerParts

__all__ = ["RowServer"]

_MAX_THREADS = 4
"""That work on different tables. They take turns in Python between the kernels, so more gain nothing."""
_MIN_SHARED_IDS = 4096
"""A step or lookup with fewer ids takes less time than waking a thread."""


class _Parsed(NamedTuple):
    """A parsed lookup or push: its header, and the ids and the gradients of each bank."""

    bulk: BulkMessage
    header: Any
    ids: list[BankIds]
    payloads: list[Bytes]


class RowServer(TableStore, Feature):
    """The embedding rows stored on one server."""

    def __init__(self, context: ServerContext) -> None:
        super().__init__(context.index, len(context.roles.servers), context.config.tables)
        self._context = context
        self._channel = context.channel
        self._protocol = RowProtocol()
        self._prefetches: dict[tuple[int, int], list[tuple[BankIds, Array]]] = {}
        """By worker rank and request number: the ids of each bank, and which have changed since the response."""
        self._migrations: list[tuple[int, int]] = []
        """Request number and rank of the worker's call to migrate, and of the other servers that have done so."""
        # The workers on this host wait for their rows, so the server is not limited to its own part of the cores.
        self._num_helpers = min(len(os.sched_getaffinity(0)), _MAX_THREADS) - 1
        self._helpers = ThreadPoolExecutor(max(1, self._num_helpers), "hpcps-rows")
        self._busy_s = 0.0
        self._num_rows = 0

    def open(self, parts: ServerParts) -> None:
        """Create the tables that the workers registered."""
        self.create_tables(parts.registration.tables)
        self._banks = make_banks(parts.registration.tables)
        self._protocol = RowProtocol()
        self._prefetches = {}
        self._context.handlers.on_bulk(BulkKind.ROWS, lambda _, bulk: self.on_bulk(bulk))

    def close(self) -> None:
        """Release the pending messages, whose buffers are in the workers' memory."""
        self._helpers.shutdown()
        for message in self._protocol.waiting():
            message.bulk.release()

    def on_bulk(self, bulk: BulkMessage) -> None:
        """Handle a lookup, gradients, or a call."""
        began_s = time.monotonic()
        num_bytes = bulk.body.size
        header = unpack_rows(bulk.head)
        if isinstance(header, TableCall):
            self._on_call(header, bulk)
        elif isinstance(header, RowRequest):
            self._protocol.on_request(header, self._parse(header, bulk))
        else:
            for parts in self._protocol.on_gradients(header, bulk.source, self._parse(header, bulk)):
                self._step(parts)
        for request in self._protocol.take_ready():
            self._respond(request)
        (self._context.emulated or REAL_DEVICE).pace(max(self._num_steps, default=0), num_bytes, began_s=began_s)
        if not isinstance(header, TableCall):
            self._busy_s += time.monotonic() - began_s
        self._channel.timeline.add("apply", began_s, what="rows of tables")

    def _parse(self, header: RowRequest | RowGradients, bulk: BulkMessage) -> _Parsed:
        """Check the size of a message body, then split it into ids and gradients."""
        try:
            ids, rest = read_ids(self._banks, header.counts, bulk.body)
            pushed = ids if isinstance(header, RowGradients) else ()
            return _Parsed(
                bulk, header, ids, split_body(rest, [each.bank.gradient_bytes(each.ids.size) for each in pushed])
            )
        except ValueError as error:
            raise version_error(
                f"cannot parse an embedding message from rank {bulk.source}: {error}", op="rows"
            ) from error

    def _run(self, tasks: Sequence[tuple[int, Callable[[], None]]]) -> None:
        """Run one task per table, given with its number of ids. The largest go first, so that threads end together."""
        num_ids = sum(size for size, _ in tasks)
        self._num_rows += num_ids
        pending = iter(sorted(tasks, key=lambda each: -each[0]))

        def work() -> None:
            for _, task in pending:
                task()

        num_helpers = min(self._num_helpers, len(tasks) - 1, num_ids // _MIN_SHARED_IDS)
        helpers = [self._helpers.submit(work) for _ in range(num_helpers)]
        work()
        for helper in helpers:
            if not helper.cancel():
                helper.result()

    # --- steps -------------------------------------------------------------------------------------

    def _step(self, parts: Sequence[_Parsed]) -> None:
        """Apply one step of a group, given the gradients of all its members."""
        # The learning rate is that of a member with gradients: one without samples may not have set it.
        header: RowGradients = max((part.header for part in parts), key=lambda own: (any(own.touched), own.num_steps))
        has_gradients = [any(flags) for flags in zip(*(part.header.touched for part in parts), strict=True)]
        for index, bank in enumerate(self._banks):
            touched = [part.ids[index] for part in parts]
            members = [_by_table(part.ids[index], part.payloads[index]) for part in parts]
            evicted: dict[int, list[Array]] = {}
            tasks = [
                (sum(ids.size for ids, _ in pairs), partial(self._update, table, pairs, header, evicted))
                for table, *pairs in zip(bank.tables, *members, strict=True)
                if has_gradients[table]
            ]
            self._run(tasks)
            touched += [bank.concat(evicted)] if evicted else []
            for prefetch, ids in itertools.product(self._prefetches.values(), touched):
                known, is_changed = prefetch[index]
                is_changed[known.find(ids)] = True
        for part in parts:
            part.bulk.release()

    def _update(
        self, index: int, members: Sequence[tuple[Array, Array]], header: RowGradients, evicted: dict[int, list[Array]]
    ) -> None:
        """Update a table with the ids and gradients of each member, and add the ids that this evicts."""
        table, spec = self._tables[index], self._specs[index]
        self._num_steps[index] += not header.continues
        ids = [own for own, _ in members]
        gradients = [rows for _, rows in members]
        if spec.tracks_accesses:
            admission = self._admission(index)
            ids, gradients = admission.admit(ids, gradients)
            evicted[index] = [admission.evict(table)]
        update_rows(
            table,
            spec,
            ids=ids,
            gradients=gradients,
            options=header.options[index],
            batch_frac=header.share_frac,
            step=self._num_steps[index],
        )

    # --- calls -------------------------------------------------------------------------------------

    def _on_call(self, call: TableCall, bulk: BulkMessage) -> None:
        if call.action == "migrate":
            self._migrate(split_rows(bulk.body)[0], call.parts)
        if call.action in ("migrate", "migrated"):
            self._migrations.append((call.number, bulk.source))
            if len(self._migrations) == len(self._channel.servers):
                number, worker = max(self._migrations)
                self._migrations = []
                self._channel.bulk_parts(worker, pack_rows(RowResponse(number=number)), [])
        else:
            parts = self._execute(call, bulk.body)
            spec = self._specs[call.table]
            response = RowResponse(
                number=call.number,
                num_stored=self._tables[call.table].num_touched,
                initial=RowInit(spec.seed, spec.scale),
                num_steps=self._num_steps[call.table],
            )
            if call.number:
                self._channel.bulk_parts(bulk.source, pack_rows(response), parts)
        bulk.release()

    def _migrate(self, partition: Array, parts: tuple[int, int]) -> None:
        """Switch to a new partition, and send the rows in some parts of each table to their new owners."""
        self._partition = partition
        others = {server: rank for server, rank in enumerate(self._channel.servers) if server != self._server}
        for index, table in enumerate(self._tables):
            ids = table.touched(*parts)
            owners = owners_of(ids, partition)
            for server, rank in others.items():
                if (leaving := ids[owners == server]).size:
                    head = pack_rows(TableCall(action="restore", table=index))
                    self._channel.bulk_parts(rank, head, self._read(index, leaving, table))
                    table.forget(leaving)
        for rank in others.values():
            self._channel.bulk_parts(rank, pack_rows(TableCall(action="migrated")), [])

    # --- lookups -----------------------------------------------------------------------------------

    def _respond(self, request: _Parsed) -> None:
        header: RowRequest = request.header
        ids = request.ids
        changed = []
        key = request.bulk.source, header.number
        tracked = ids
        if header.refresh:
            prefetch = self._prefetches.pop(key)
            tracked = [known for known, _ in prefetch]
            changed = [np.flatnonzero(is_changed[:-1]) for _, is_changed in prefetch]
            ids = list(map(BankIds.select, tracked, changed))
        if header.prefetch:  # the last flag takes the place -1 of other ids
            self._prefetches[key] = [(own, np.zeros(own.ids.size + 1, bool)) for own in tracked]
        codecs = [Codec.NONE if header.exact else bank.codec for bank in self._banks]
        sizes = [4 * places.size for places in changed]
        sizes += [rows_bytes(codec, each.ids.size, each.bank.dim) for each, codec in zip(ids, codecs, strict=True)]
        body, then = self._channel.borrow(request.bulk.source, sum(sizes))
        parts = iter(split_body(body, sizes))
        for places, part in zip(changed, parts, strict=False):
            part.view(np.uint32)[:] = places
        for each, codec, part in zip(ids, codecs, parts, strict=True):
            if part.size:
                self._look_up(each, part, codec=codec, stored_only=header.stored_only)
        request.bulk.release()
        response = RowResponse(
            number=header.number,
            changed=[places.size for places in changed],
            busy_s=self._busy_s,
            num_rows=self._num_rows,
            num_stored=sum(table.num_touched for table in self._tables),
        )
        self._channel.bulk(request.bulk.source, pack_rows(response), body, then=then)

    def _look_up(self, ids: BankIds, out: Bytes, *, codec: Codec, stored_only: Sequence[int]) -> None:
        dim = ids.bank.dim
        rows = out.view(np.float32) if codec is Codec.NONE else np.empty(ids.ids.size * dim, np.float32)
        tasks = [
            (
                own.size // dim,
                partial(self._tables[table].look_up, ids.ids[span], own, stored_only=table in stored_only),
            )
            for table, span in ids.spans()
            if (own := rows[span.start * dim : span.stop * dim]).size
        ]
        self._run(tasks)
        if codec is not Codec.NONE:
            out[:] = encode_rows(codec, rows, dim)


def _by_table(ids: BankIds, payload: Bytes) -> list[tuple[Array, Array]]:
    """Decode a member's gradients of a bank, and return the ids and the flat gradients of each table."""
    dim = ids.bank.dim
    rows = decode_rows(gradient_codec(ids.bank.codec), payload, ids.ids.size, dim)
    return [(ids.ids[span], rows[span.start * dim : span.stop * dim]) for _, span in ids.spans()]
