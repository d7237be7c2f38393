"""The server side of embedding tables: serves row lookups, applies pushed gradients, and migrates rows."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from hpcps import kernels
from hpcps.comm.channel import Array, BulkMessage, Bytes, Channel
from hpcps.core.codecs import Codec
from hpcps.core.emulation import EmulatedDevice
from hpcps.embedding.admission import Admission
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
from hpcps.embedding.store import TableStore
from hpcps.errors import ProtocolError
from hpcps.protocol.table_spec import TableSpec

__all__ = ["RowServer"]


@dataclass(frozen=True, slots=True)
class _Parsed:
    """A parsed message: its header, and the ids and the payload for each table."""

    bulk: BulkMessage
    header: Any
    ids: list[Array]
    payloads: list[Bytes]


class _Prefetch:
    """A prefetch request, with the rows that have changed since its last response.

    Args:
        ids: the sorted ids of each table.
    """

    def __init__(self, ids: list[Array]) -> None:
        self.ids = ids
        self._changed = [np.zeros(table_ids.size, bool) for table_ids in ids]

    def mark_changed(self, touched: list[Array]) -> None:
        """Mark the ids, per table, that a step has changed."""
        for table_ids, changed, selected in zip(self.ids, self._changed, touched, strict=True):
            indices = np.empty_like(selected)
            kernels.find_ids(table_ids, selected, indices)
            changed[indices.compress(indices >= 0)] = True

    def indices(self) -> list[Array]:
        """The indices of the changed ids, per table."""
        return [np.flatnonzero(changed) for changed in self._changed]


class RowServer(TableStore):
    """The embedding rows stored on one server.

    Args:
        channel: the server's channel.
        server: index of this server.
        tables: all tables of the job.
        memory: the memory budget of all tables; None: unbounded.
        folder: directory for snapshots that exceed the budget; empty: snapshots stay in memory.
        device: an emulated device, whose unit of work is a byte; None: no emulation.
        clock: monotonic time in seconds.
    """

    def __init__(
        self,
        channel: Channel,
        server: int,
        tables: Sequence[TableSpec],
        *,
        memory: kernels.RowMemory | None = None,
        folder: str = "",
        device: EmulatedDevice | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(server, tables, num_servers=len(channel.servers), memory=memory, folder=folder)
        self._channel = channel
        self._protocol = RowProtocol()
        self._prefetches: dict[tuple[int, int], _Prefetch] = {}
        """By worker rank and request number."""
        self._repartition: tuple[int, int] | None = None
        """Worker rank and request number of a repartition that still waits for rows from other servers."""
        self._num_senders = 0
        """Servers whose rows for the newest partition have arrived."""
        self._device = device
        self._clock = clock
        self._busy_s = 0.0
        self._num_rows = 0

    def on_bulk(self, bulk: BulkMessage) -> None:
        """Handle a row message: a lookup, gradients, initial values, a repartition, or another server's rows."""
        began_s = self._clock()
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
            self._send(worker, RowResponse(number=number, changed=[]), [])
        if self._device is not None:
            self._device.pace(max(self._num_steps), num_bytes, began_s=began_s)
        self._busy_s += self._clock() - began_s

    def _dispatch(self, header: Any, bulk: BulkMessage) -> None:
        try:
            message = self._parse(header, bulk)
        except ValueError as error:
            raise ProtocolError(
                f"cannot parse an embedding message from rank {bulk.source}: {error}; run the same hpcps on every rank",
                rank=self._channel.rank,
                op="rows",
            ) from error
        if isinstance(header, RowValues):
            self._load(message)
        elif isinstance(header, RowRequest):
            self._protocol.on_request(header, message)
        else:
            for parts in self._protocol.on_gradients(header, bulk.source, message):
                self._step(parts)
        for request in self._protocol.take_ready():
            self._respond(request)

    def _parse(self, header: Any, bulk: BulkMessage) -> _Parsed:
        """Check the size of a message body, then split it into ids and payloads."""
        counts: list[int] = header.counts + [0] * (len(self._specs) - len(header.counts))
        sizes = [_payload_bytes(header, spec, count) for spec, count in zip(self._specs, counts, strict=True)]
        sizes = [ids_bytes(count, spec.num_rows) for spec, count in zip(self._specs, counts, strict=True)] + sizes
        if min(counts, default=0) < 0 or bulk.body.size != sum(sizes):
            raise ValueError(f"got {bulk.body.size} bytes for {counts} ids, need {sum(sizes)}")
        parts = np.split(bulk.body, np.cumsum(sizes)[:-1])
        ids = [decode_ids(part, spec.num_rows) for part, spec in zip(parts, self._specs, strict=False)]
        return _Parsed(bulk, header, ids, parts[len(ids) :])

    def _step(self, parts: Sequence[_Parsed]) -> None:
        """Apply one step of a group, given the gradients of all its members."""
        header: RowGradients = max((part.header for part in parts), key=lambda header: header.num_steps)
        touched = [list(part.ids) for part in parts]
        for index, has_gradients in enumerate(zip(*(part.header.touched for part in parts), strict=True)):
            table = self._tables[index]
            spec = self._specs[index]
            if not any(has_gradients):
                continue
            self._num_steps[index] += not header.is_continuation
            ids = [part.ids[index] for part in parts]
            codec = gradient_codec(spec.codec)
            payloads = zip((part.payloads[index] for part in parts), ids, strict=True)
            gradients = [decode_rows(codec, payload, table_ids.size, spec.dim) for payload, table_ids in payloads]
            if spec.tracks_accesses:
                admission = Admission(spec, self._tables[index + len(header.touched)], self._num_steps[index])
                ids, gradients = admission.admit(ids, gradients)
                touched[0][index] = np.concatenate([touched[0][index], admission.evict(table)])
            update_rows(
                table,
                spec,
                ids=ids,
                gradients=gradients,
                options=header.options[index],
                batch_frac=header.share_frac,
                step=self._num_steps[index],
            )
            self._num_rows += sum(table_ids.size for table_ids in ids)
        for part, per_table in zip(parts, touched, strict=True):
            for prefetch in self._prefetches.values():
                prefetch.mark_changed(per_table)
            part.bulk.release()

    def _load(self, message: _Parsed) -> None:
        for table, spec, ids, payload in zip(self._tables, self._specs, message.ids, message.payloads, strict=True):
            values, state = np.split(payload.view(np.float32), [ids.size * spec.dim])
            if message.header.is_migration:
                table.restore(ids, values, state)
            else:
                table.write(ids, values, spec.initial_state)
        self._num_senders += message.header.is_migration
        message.bulk.release()

    def _migrate(self, partition: RowPartition, parts: Sequence[int]) -> None:
        """Switch to a new partition, and send the rows in some parts of each table to their new owners."""
        self._partition = partition
        all_ids = [np.concatenate([table.touched(part) for part in parts]) for table in self._tables]
        owners = [partition.owners(ids) for ids in all_ids]
        for server, rank in enumerate(self._channel.servers):
            if server == self._server:
                continue
            leaving = [ids[owner == server] for ids, owner in zip(all_ids, owners, strict=True)]
            sent = [encode_ids(ids, spec.num_rows) for ids, spec in zip(leaving, self._specs, strict=True)]
            for table, spec, ids in zip(self._tables, self._specs, leaving, strict=True):
                sent += _read_rows(table, spec, ids)
                table.forget(ids)
            self._send(rank, RowValues(counts=[ids.size for ids in leaving], is_migration=True), sent)

    def close(self) -> None:
        """Release the pending messages, whose buffers are in the workers' memory."""
        for message in self._protocol.waiting():
            message.bulk.release()

    # --- responses ---------------------------------------------------------------------------------

    def _respond(self, request: _Parsed) -> None:
        header: RowRequest = request.header
        ids = request.ids
        indices = [np.empty(0, np.int64)]
        if header.refresh:
            prefetch = self._prefetches.pop((request.bulk.source, header.number))
            indices = prefetch.indices()
            ids = [table_ids[positions] for table_ids, positions in zip(prefetch.ids, indices, strict=True)]
        if header.prefetch:
            self._prefetches[request.bulk.source, header.number] = _Prefetch(prefetch.ids if header.refresh else ids)
        lookups = [
            (table, table_ids, spec.dim, Codec.NONE if header.exact else spec.codec)
            for table, table_ids, spec in zip(self._tables, ids, self._specs, strict=True)
        ]
        sizes = [4 * selected.size for selected in indices]
        sizes += [rows_bytes(codec, table_ids.size, dim) for _, table_ids, dim, codec in lookups]
        body, then = self._channel.borrow(request.bulk.source, sum(sizes))
        parts = iter(np.split(body, np.cumsum(sizes)[:-1]))
        for selected, part in zip(indices, parts, strict=False):
            part.view(np.uint32)[:] = selected
        for (table, table_ids, dim, codec), part in zip(lookups, parts, strict=True):
            rows = part.view(np.float32) if codec is Codec.NONE else np.empty(table_ids.size * dim, np.float32)
            table.look_up(table_ids, rows)
            if codec is not Codec.NONE:
                part[:] = encode_rows(codec, rows, dim)
        self._num_rows += sum(table_ids.size for table_ids in ids)
        request.bulk.release()
        response = RowResponse(
            number=header.number,
            changed=[table_ids.size for table_ids in ids[: len(header.counts)]] if header.refresh else [],
            busy_s=self._busy_s,
            num_rows=self._num_rows,
            num_stored=sum(table.num_touched for table in self._tables),
        )
        self._channel.bulk(request.bulk.source, pack_rows(response), body, then=then)

    def _send(self, rank: int, header: RowResponse | RowValues, arrays: Sequence[Array]) -> None:
        self._channel.bulk_parts(rank, pack_rows(header), arrays)


def _payload_bytes(header: RowRequest | RowGradients | RowValues, spec: TableSpec, count: int) -> int:
    """The payload bytes that follow ``count`` ids of a table in a message."""
    if isinstance(header, RowRequest):
        return 0
    if isinstance(header, RowGradients):
        return rows_bytes(gradient_codec(spec.codec), count, spec.dim)
    return 4 * count * (spec.dim + header.is_migration * state_dim(spec))


def _read_rows(table: kernels.RowTable, spec: TableSpec, ids: Array) -> tuple[Array, Array]:
    """The values and the optimizer state of stored rows."""
    values = np.empty(ids.size * spec.dim, np.float32)
    state = np.empty(ids.size * state_dim(spec), np.float32)
    table.read(ids, values, state)
    return values, state
