"""The server side of embedding tables: serves row lookups, applies pushed gradients, and migrates rows."""

from __future__ import annotations

import itertools
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from hpcps import kernels
from hpcps.comm.channel import Array, BulkMessage, Bytes, Channel
from hpcps.core.codecs import Codec
from hpcps.core.pacing import REAL_DEVICE, Device
from hpcps.embedding.banks import NO_IDS, BankIds, make_banks, read_ids, split_body
from hpcps.embedding.optimizers import state_dim, update_rows
from hpcps.embedding.partition import RowPartition
from hpcps.embedding.protocol import (
    Repartition,
    RowGradients,
    RowProtocol,
    RowRequest,
    RowResponse,
    RowValues,
    pack_rows,
    unpack_rows,
)
from hpcps.embedding.row_codec import (
    decode_ids,
    decode_rows,
    encode_ids,
    encode_rows,
    gradient_codec,
    ids_bytes,
    rows_bytes,
)
from hpcps.embedding.store import TableStore, read_rows
from hpcps.errors import ProtocolError
from hpcps.protocol.table_spec import RowInit, TableSpec

__all__ = ["RowServer"]


@dataclass(frozen=True, slots=True)
class _Parsed:
    """A parsed lookup or push: its header, and the ids and the gradients of each bank."""

    bulk: BulkMessage
    header: Any
    ids: list[BankIds]
    payloads: list[Bytes]


class _Prefetch:
    """A prefetch request, with the rows that have changed since its response.

    Args:
        ids: by bank; sorted within each table.
    """

    def __init__(self, ids: list[BankIds]) -> None:
        self.ids = ids
        self._changed = [np.zeros(each.ids.size + 1, bool) for each in ids]  # the last one takes the place -1

    def mark_changed(self, bank: int, touched: BankIds) -> None:
        """Mark the ids of a bank that a step has changed."""
        self._changed[bank][self.ids[bank].find(touched)] = True

    def places(self) -> list[Array]:
        """The places of the changed ids, by bank."""
        return [np.flatnonzero(changed[:-1]) for changed in self._changed]


class RowServer(TableStore):
    """The embedding rows stored on one server.

    Args:
        channel: the server's channel.
        server: index of this server.
        tables: all tables of the job.
        memory: the memory budget of all tables; None: unbounded.
        folder: directory for snapshots that exceed the budget; empty: snapshots stay in memory.
        device: sets the pace; its unit of work is a byte.
    """

    def __init__(
        self,
        channel: Channel,
        server: int,
        tables: Sequence[TableSpec],
        *,
        memory: kernels.RowMemory | None = None,
        folder: str = "",
        device: Device | None = None,
    ) -> None:
        super().__init__(server, tables, num_servers=len(channel.servers), memory=memory, folder=folder)
        self._channel = channel
        self._banks = make_banks(tables)
        self._protocol = RowProtocol()
        self._prefetches: dict[tuple[int, int], _Prefetch] = {}
        """By worker rank and request number."""
        self._repartition: tuple[int, int] | None = None
        """Worker rank and request number of a repartition that still waits for rows from other servers."""
        self._num_senders = 0
        """Servers whose rows for the newest partition have arrived."""
        self._device = device or REAL_DEVICE
        self._busy_s = 0.0
        self._num_rows = 0

    def on_bulk(self, bulk: BulkMessage) -> None:
        """Handle a row message: a lookup, gradients, initial values, a repartition, or another server's rows."""
        began_s = time.monotonic()
        num_bytes = bulk.body.size
        header = unpack_rows(bulk.head)
        if isinstance(header, Repartition):
            self._repartition = bulk.source, header.number
            self._migrate(RowPartition(header.ends), header.parts)
            bulk.release()
        else:
            self._dispatch(header, bulk)
        if self._repartition is not None and self._num_senders == len(self._channel.servers) - 1:
            (worker, number) = self._repartition
            self._repartition = None
            self._num_senders = 0
            self._channel.bulk_parts(worker, pack_rows(RowResponse(number=number, changed=[])), [])
        self._device.pace(max(self._num_steps, default=0), num_bytes, began_s=began_s)
        self._busy_s += time.monotonic() - began_s

    def _dispatch(self, header: Any, bulk: BulkMessage) -> None:
        try:
            if isinstance(header, RowValues):
                self._load(header, bulk)
                return
            message = self._parse(header, bulk)
        except ValueError as error:
            raise ProtocolError(
                f"cannot parse an embedding message from rank {bulk.source}: {error}; run the same hpcps on every rank",
                rank=self._channel.rank,
                op="rows",
            ) from error
        if isinstance(header, RowRequest):
            self._protocol.on_request(header, message)
        else:
            for parts in self._protocol.on_gradients(header, bulk.source, message):
                self._step(parts)
        for request in self._protocol.take_ready():
            if request.header.listed is None:
                self._respond(request)
            else:
                self._list(request)

    def _parse(self, header: RowRequest | RowGradients, bulk: BulkMessage) -> _Parsed:
        """Check the size of a message body, then split it into ids and gradients."""
        ids, rest = read_ids(self._banks, header.counts, bulk.body)
        pushed = ids if isinstance(header, RowGradients) else ()
        sizes = [each.bank.gradient_bytes(each.ids.size) for each in pushed]
        return _Parsed(bulk, header, ids, split_body(rest, sizes))

    def _step(self, parts: Sequence[_Parsed]) -> None:
        """Apply one step of a group, given the gradients of all its members."""
        # The learning rate is that of a member with gradients: one without samples may not have set it.
        header: RowGradients = max((part.header for part in parts), key=lambda own: (any(own.touched), own.num_steps))
        has_gradients = [any(flags) for flags in zip(*(part.header.touched for part in parts), strict=True)]
        for index, bank in enumerate(self._banks):
            touched = [part.ids[index] for part in parts]
            members = [_by_table(part.ids[index], part.payloads[index]) for part in parts]
            self._num_rows += sum(each.ids.size for each in touched)
            evicted = {}
            for table, *pairs in zip(bank.tables, *members, strict=True):
                if has_gradients[table] and (gone := self._update(table, pairs, header)).size:
                    evicted[table] = gone
            touched += [bank.concat(evicted)] if evicted else []
            for prefetch, ids in itertools.product(self._prefetches.values(), touched):
                prefetch.mark_changed(index, ids)
        for part in parts:
            part.bulk.release()

    def _update(self, index: int, members: Sequence[tuple[Array, Array]], header: RowGradients) -> Array:
        """Update a table with the ids and gradients of each member. Returns the ids that the step evicts."""
        table = self._tables[index]
        spec = self._specs[index]
        self._num_steps[index] += 1
        ids = [own for own, _ in members]
        gradients = [rows for _, rows in members]
        evicted = NO_IDS
        if spec.tracks_accesses:
            admission = self._admission(index)
            ids, gradients = admission.admit(ids, gradients)
            evicted = admission.evict(table)
        update_rows(
            table,
            spec,
            ids=ids,
            gradients=gradients,
            options=header.options[index],
            batch_frac=header.share_frac,
            step=self._num_steps[index],
        )
        return evicted

    def _load(self, header: RowValues, bulk: BulkMessage) -> None:
        given = list(zip(self._tables, self._specs, header.counts, strict=False))
        sizes = [ids_bytes(count, spec.num_rows) for _, spec, count in given]
        sizes += [4 * count * (spec.dim + header.is_migration * state_dim(spec)) for _, spec, count in given]
        parts = split_body(bulk.body, sizes)
        for (table, spec, count), encoded, payload in zip(given, parts, parts[len(given) :], strict=False):
            ids = decode_ids(encoded, spec.num_rows)
            values, state = np.split(payload.view(np.float32), [count * spec.dim])
            if header.is_migration:
                table.restore(ids, values, state)
            else:
                table.write(ids, values, spec.initial_state)
        self._num_senders += header.is_migration
        bulk.release()

    def _migrate(self, partition: RowPartition, parts: Sequence[int]) -> None:
        """Switch to a new partition, and send the rows in some parts of each table to their new owners."""
        self._partition = partition
        all_ids = [table.touched(parts[0], len(parts)) for table in self._tables]
        owners = [partition.owners(ids) for ids in all_ids]
        for server, rank in enumerate(self._channel.servers):
            if server == self._server:
                continue
            leaving = [ids[owner == server] for ids, owner in zip(all_ids, owners, strict=True)]
            sent = [encode_ids(ids, spec.num_rows) for ids, spec in zip(leaving, self._specs, strict=True)]
            for table, spec, ids in zip(self._tables, self._specs, leaving, strict=True):
                sent += read_rows(table, spec, ids)
                table.forget(ids)
            header = RowValues(counts=[ids.size for ids in leaving], is_migration=True)
            self._channel.bulk_parts(rank, pack_rows(header), sent)

    def close(self) -> None:
        """Release the pending messages, whose buffers are in the workers' memory."""
        for message in self._protocol.waiting():
            message.bulk.release()

    # --- responses ---------------------------------------------------------------------------------

    def _respond(self, request: _Parsed) -> None:
        header: RowRequest = request.header
        ids = request.ids
        changed = []
        if header.refresh:
            prefetch = self._prefetches.pop((request.bulk.source, header.number))
            changed = prefetch.places()
            ids = list(map(BankIds.select, prefetch.ids, changed))
        elif header.prefetch:
            self._prefetches[request.bulk.source, header.number] = _Prefetch(ids)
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

    def _list(self, request: _Parsed) -> None:
        index, first, num_parts = request.header.listed
        table, spec = self._tables[index], self._specs[index]
        request.bulk.release()
        response = RowResponse(
            number=request.header.number,
            changed=[],
            num_stored=table.num_touched,
            initial=RowInit(spec.seed, spec.scale),
        )
        ids = table.touched(first, num_parts) if num_parts else NO_IDS
        self._channel.bulk_parts(request.bulk.source, pack_rows(response), [ids])

    def _look_up(self, ids: BankIds, out: Bytes, *, codec: Codec, stored_only: Collection[int]) -> None:
        dim = ids.bank.dim
        rows = out.view(np.float32) if codec is Codec.NONE else np.empty(ids.ids.size * dim, np.float32)
        for table, span in ids.spans():
            if span.stop > span.start:
                own = rows[span.start * dim : span.stop * dim]
                self._tables[table].look_up(ids.ids[span], own, stored_only=table in stored_only)
        if codec is not Codec.NONE:
            out[:] = encode_rows(codec, rows, dim)
        self._num_rows += ids.ids.size


def _by_table(ids: BankIds, payload: Bytes) -> list[tuple[Array, Array]]:
    """Decode a member's gradients of a bank, and return the ids and the flat gradients of each table."""
    dim = ids.bank.dim
    rows = decode_rows(gradient_codec(ids.bank.codec), payload, ids.ids.size, dim)
    return [(ids.ids[span], rows[span.start * dim : span.stop * dim]) for _, span in ids.spans()]
