"""The rows that one server stores: their way into and out of a checkpoint, and the calls that read or replace them."""

from __future__ import annotations

import dataclasses
import mmap
import os
import tempfile
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from hpcps import kernels
from hpcps.checkpoint.reader import CheckpointReader
from hpcps.checkpoint.saved_table import Chunk, SavedTable, saved_tables
from hpcps.comm.channel import Array, Bytes
from hpcps.core.codecs import Codec
from hpcps.core.config import TablesConfig
from hpcps.core.names import plain_name
from hpcps.core.units import MiB
from hpcps.embedding.banks import NO_IDS, split_rows
from hpcps.embedding.optimizers import make_table, state_dim
from hpcps.embedding.partition import initial_partition, owners_of
from hpcps.embedding.protocol import NUM_PARTS, TableCall
from hpcps.protocol.table_spec import ANY_ID, RowInit, TableSpec

__all__ = ["Admission", "TableStore", "access_spec"]

_MIN_HASHED_IDS = 1 << 32
"""A table with this many possible ids never changes to a direct index; see ``ext/row_store.h``."""
_CHUNK_BYTES = 4 * MiB
"""Of a snapshot. A lookup may have to wait for one chunk, which takes 2 to 4 ms."""


class TableStore:
    """The part of `RowServer` that sends no messages, and its `SnapshotHook`.

    Args:
        server: index of this server.
        num_servers: servers of the job.
        limits: the memory budget of all tables.
    """

    def __init__(self, server: int, num_servers: int, limits: TablesConfig) -> None:
        self._server = server
        self._limits = limits
        self._directory = (limits.dir or tempfile.gettempdir()) if limits.memory_bytes else ""
        """Holds the rows and snapshots that exceed the budget; empty: all stay in memory."""
        self._partition = initial_partition([1.0] * num_servers)
        self._saved: list[SavedTable] = []
        self._replaced: dict[int, kernels.RowTable] = {}
        """The previous rows of a table, from ``begin_load`` to ``end_load``."""
        self._held: dict[int, tuple[TableSpec, kernels.RowTable, int]] = {}
        """The spec, rows and step count that ``put_back`` restores."""
        self._snapshot: dict[str, Array] = {}
        self._uncopied: deque[tuple[kernels.RowTable, list[Array]]] = deque()
        """The chunks of the snapshot: slices of its ids, values and optimizer state."""
        self._files: list[mmap.mmap] = []
        self.create_tables(())

    def create_tables(self, tables: Sequence[TableSpec]) -> None:
        """Start with these tables, and no stored rows."""
        self._num_tables = len(tables)
        tracked = tables if any(spec.tracks_accesses for spec in tables) else ()
        self._specs = [*tables, *map(access_spec, tracked)]
        """The job's tables, followed by an access table for each if any of them uses admission or expiry."""
        is_bounded = tables and self._directory
        self._memory = kernels.RowMemory(self._directory, self._limits.memory_bytes) if is_bounded else None
        self._tables = list(map(self._make_table, range(len(self._specs))))
        self._num_steps = [0] * len(self._specs)

    # --- checkpoints -------------------------------------------------------------------------------

    def index_fields(self) -> dict[str, Any]:
        """The name, number of rows and width of each table, and its row optimizer."""
        specs = self._specs[: self._num_tables]
        sizes = [[spec.name, spec.num_rows, spec.dim] for spec in specs]
        return {"tables": sizes, "table_rules": [spec.rule for spec in specs]}

    def mismatches(self, index: Mapping[str, Any]) -> list[str]:
        """A checkpoint must have tables of the same names, sizes and row optimizers."""
        sizes, rules = self.index_fields().values()
        saved, own = ([[plain_name(name), *size] for name, *size in each] for each in (index.get("tables", []), sizes))
        if saved != own:
            return [f"its embedding tables were {saved}, are {own}"]
        named = zip(own, index.get("table_rules", rules), rules, strict=True)
        return [f"table {name!r} was trained by {old}, now {new}" for (name, *_), old, new in named if old != new]

    def begin_snapshot(self) -> None:
        """Begin a copy-on-write snapshot of the stored rows, which is copied in chunks while training continues."""
        self._files = []
        snapshot: dict[str, Array] = {}
        chunks = []
        for index, (table, spec) in enumerate(zip(self._tables, self._specs, strict=True)):
            scalars = {"steps": self._num_steps[index], "seed": spec.seed, "scale": spec.scale}
            widths = {"ids": 1, "values": spec.dim, "state": state_dim(spec)}
            arrays = {name: np.array([value]) for name, value in scalars.items()}
            for name, width in widths.items():
                arrays[name] = self._allocate(table.num_touched * width, "i8" if name == "ids" else "f4")
            snapshot |= {f"tables/{index}/{name}": array for name, array in arrays.items()}
            size = _CHUNK_BYTES // (4 * sum(widths.values()))
            for at in range(0, table.num_touched, size):
                chunks.append((table, [arrays[name][at * each : (at + size) * each] for name, each in widths.items()]))
        for table in self._tables:
            table.begin_copy()
        self._snapshot, self._uncopied = snapshot, deque(chunks)

    @property
    def copying(self) -> bool:
        """True until all rows are copied."""
        return bool(self._uncopied)

    def copy_next(self) -> None:
        """Copy the next chunk of rows."""
        table, slices = self._uncopied.popleft()
        table.copy(*slices)
        for file in self._files:
            file.madvise(mmap.MADV_DONTNEED)  # the written pages stay in the file

    def take_snapshot(self) -> dict[str, Array]:
        """Hand over the copy, keyed by the dataset names of the checkpoint file. Ids are unordered."""
        snapshot, self._snapshot, self._files = self._snapshot, {}, []
        return snapshot

    def read_checkpoint(self, checkpoint: CheckpointReader) -> None:
        """Open the tables in a checkpoint, which may have been saved by any number of servers."""
        self._saved = saved_tables(checkpoint.metadata["tables"], checkpoint.tables()) if self._tables else []

    def apply_checkpoint(self) -> None:
        """Load the rows that belong to this server."""
        for index, saved in enumerate(self._saved):
            self._reset(index, saved.initial)
            self._fill(index, saved, with_state=True)
        self._saved = []

    def start_from(self, table: int, saved: SavedTable) -> str:
        """Give a table the rows of another job's table of the same width; returns what it got, for the log."""
        spec = self._specs[table]
        initial = saved.initial
        if initial is not None and not saved.is_seeded:  # std matters only for new ids, so the script decides
            initial = RowInit(initial.seed, spec.scale)
        previous = self._reset(table, initial)
        if spec.num_rows > saved.num_rows:
            for ids in self._stored_ids(previous):
                self._tables[table].restore(*self._read(table, ids[ids >= saved.num_rows], previous))
        self._fill(table, saved, with_state=saved.rule == spec.rule)
        return _describe_start(spec, saved)

    # --- calls -------------------------------------------------------------------------------------

    def _execute(self, call: TableCall, body: Bytes) -> list[Array]:
        """Do what a call asks of this server alone, and return the parts of the response."""
        index = call.table
        table, spec = self._tables[index], self._specs[index]
        if call.action in ("list", "read_state"):
            ids = table.touched(*call.parts) if call.parts[1] else NO_IDS
            return [ids] if call.action == "list" else [ids, self._read(index, ids, table)[2]]
        if call.action == "write":
            ids, values = split_rows(body, spec.dim)
            table.write(ids, values, spec.initial_state)
        elif call.action == "restore":
            table.restore(*split_rows(body, spec.dim, state_dim(spec)))
        elif call.action == "begin_load":
            self._replaced[index] = self._reset(index, call.initial)
        elif call.action == "end_load":  # as in torch, loading leaves the optimizer state of the rows as it was
            previous = self._replaced.pop(index)
            for ids, before in zip(self._stored_ids(table), self._stored_ids(previous), strict=True):
                self._admit_loaded(index, ids)
                both, _, state = self._read(index, np.intersect1d(ids, before, assume_unique=True), previous)
                self._write_state(index, both, state)
        elif call.action == "clear_state":
            self._num_steps[index] = call.num_steps
            for ids in self._stored_ids(table):
                self._write_state(index, ids, np.full(ids.size * state_dim(spec), spec.initial_state, np.float32))
                self._admit_loaded(index, ids)  # their ages count from the step of the table
        elif call.action == "write_state":
            ids, state = split_rows(body, state_dim(spec))
            self._write_state(index, ids, state)
            self._admit_loaded(index, ids)
        elif call.action == "hold" and index not in self._held:
            self._hold(index)
        while call.action == "put_back" and self._held:
            index, (self._specs[index], self._tables[index], self._num_steps[index]) = self._held.popitem()
        return []

    def _hold(self, index: int) -> None:
        """Set a table and its access table aside, and go on with copies."""
        for each in range(index, len(self._specs), self._num_tables):
            held = self._tables[each]
            self._held[each] = self._specs[each], held, self._num_steps[each]
            self._tables[each] = self._make_table(each)
            for ids in self._stored_ids(held):
                self._tables[each].restore(*self._read(each, ids, held))

    # --- internals ---------------------------------------------------------------------------------

    def _stored_ids(self, table: kernels.RowTable) -> Iterator[Array]:
        """Yield a table's ids in pieces: small ones if memory is bounded, else few, as each may take a scan of all."""
        num_parts = 1 if self._memory is not None else 16
        for first in range(0, NUM_PARTS, num_parts):
            yield table.touched(first, num_parts) if table.num_touched else NO_IDS

    def _read(self, index: int, ids: Array, source: kernels.RowTable) -> tuple[Array, Array, Array]:
        """Some ids, and their values and optimizer state in a table's current or earlier rows."""
        values = np.empty(ids.size * self._specs[index].dim, np.float32)
        state = np.empty(ids.size * state_dim(self._specs[index]), np.float32)
        source.read(ids, values, state)
        return ids, values, state

    def _write_state(self, index: int, ids: Array, state: Array) -> None:
        values = np.empty(ids.size * self._specs[index].dim, np.float32)
        self._tables[index].look_up(ids, values)
        self._tables[index].restore(ids, values, state)

    def _allocate(self, size: int, dtype: str) -> Array:
        if not self._directory or not size:
            return np.empty(size, dtype)
        num_bytes = size * np.dtype(dtype).itemsize
        with tempfile.TemporaryFile(dir=self._directory) as file:
            os.posix_fallocate(file.fileno(), 0, num_bytes)
            self._files.append(mmap.mmap(file.fileno(), num_bytes))
        return np.frombuffer(self._files[-1], dtype)

    def _make_table(self, index: int) -> kernels.RowTable:
        spec = self._specs[index]
        if index >= self._num_tables and self._specs[index - self._num_tables].expire_after:
            # Expiry lists one part of an access table per step, which is fast only with the hash index.
            spec = dataclasses.replace(spec, num_rows=max(spec.num_rows, _MIN_HASHED_IDS))
        return make_table(spec, self._memory)

    def _reset(self, index: int, initial: RowInit | None) -> kernels.RowTable:
        """Replace a table by one that has only its padding row, and return the previous one."""
        previous = self._tables[index]
        if initial is not None:
            self._specs[index] = dataclasses.replace(self._specs[index], seed=initial.seed, scale=initial.std)
        for each in range(index, len(self._specs), self._num_tables):  # the table and its access table
            self._tables[each] = self._make_table(each)
        spec = self._specs[index]
        padding = np.array([] if spec.padding_idx is None else [spec.padding_idx], np.int64)
        padding = padding[owners_of(padding, self._partition) == self._server]
        self._tables[index].write(padding, np.zeros(padding.size * spec.dim, np.float32), spec.initial_state)
        return previous

    def _fill(self, index: int, saved: SavedTable, *, with_state: bool) -> None:
        """Store this server's part of saved rows. A new optimizer counts the table's steps from 0."""
        spec = self._specs[index]
        self._num_steps[index] = saved.num_steps if with_state else 0
        for ids, values, state in self._own_chunks(spec, saved):
            if with_state:
                self._tables[index].restore(ids, values.reshape(-1), state.reshape(-1))
            else:
                self._tables[index].write(ids, values.reshape(-1), spec.initial_state)
            if saved.accesses is None:
                self._admit_loaded(index, ids)
        if saved.accesses is not None and spec.tracks_accesses:
            for ids, accesses, _ in self._own_chunks(spec, saved.accesses):
                self._admission(index).restore(ids, accesses, saved_step=saved.num_steps)

    def _own_chunks(self, spec: TableSpec, saved: SavedTable) -> Iterator[Chunk]:
        for ids, values, state in saved.chunks():
            own = np.flatnonzero((owners_of(ids, self._partition) == self._server) & (ids <= spec.num_rows - 1))
            yield ids.take(own), values.take(own, axis=0), state.take(own, axis=0)

    def _admit_loaded(self, index: int, ids: Array) -> None:
        if self._specs[index].tracks_accesses:
            self._admission(index).admit_loaded(ids)

    def _admission(self, index: int) -> Admission:
        return Admission(self._specs[index], self._tables[index + self._num_tables], self._num_steps[index])


def _describe_start(spec: TableSpec, saved: SavedTable) -> str:
    notes = [f"{saved.num_stored} rows"]
    if state_dim(spec):
        notes.append("optimizer state" if saved.rule == spec.rule else "new optimizer state")
    if spec.tracks_accesses:
        notes.append("admission and expiry state" if saved.accesses is not None else "all admitted")
    if spec.num_rows < saved.num_rows:
        notes.append(f"except ids from {spec.num_rows}")
    elif spec.num_rows > saved.num_rows:
        notes.append(f"ids from {saved.num_rows} are new")
    if saved.initial is None and saved.num_stored < min(saved.num_rows, spec.num_rows) and spec.num_rows != ANY_ID:
        notes.append("the others are reinitialized")
    return ", ".join(notes)


# Admission and expiry of ids: which ids are not trained yet, and which rows are evicted.
#
# Both depend only on the steps of the table, so the number of servers or threads does not change results. An access
# table has one row per id, with the number of steps in which the id occurred and the last of them. It is migrated and
# saved like any other table.


def access_spec(spec: TableSpec) -> TableSpec:
    """The spec of a table's access table, whose rows start at zero."""
    return dataclasses.replace(spec, dim=2, scale=0.0, rule="sgd", codec=Codec.NONE, admit_after=1, expire_after=0)


class Admission:
    """Admission and expiry for one step of a table.

    Args:
        spec: describes the table.
        accesses: its access table.
        step: number of the step, from 1.
    """

    def __init__(self, spec: TableSpec, accesses: kernels.RowTable, step: int) -> None:
        self._spec = spec
        self._accesses = accesses
        self._step = step

    def admit(self, ids: Sequence[Array], gradients: Sequence[Array]) -> tuple[list[Array], list[Array]]:
        """Record that these ids occur in the step. Returns those that occurred often enough, and their gradients."""
        unique = np.unique(np.concatenate(ids))
        found = self._look_up(unique)
        found[:, 0] += 1
        found[:, 1] = self._step
        self._accesses.restore(unique, found.reshape(-1), np.empty(0, np.float32))
        is_admitted = found[:, 0] >= self._spec.admit_after
        if is_admitted.all():
            return list(ids), list(gradients)
        masks = [is_admitted[np.searchsorted(unique, own)] for own in ids]
        kept = [rows.reshape(-1, self._spec.dim)[mask].ravel() for rows, mask in zip(gradients, masks, strict=True)]
        return [own[mask] for own, mask in zip(ids, masks, strict=True)], kept

    def admit_loaded(self, ids: Array) -> None:
        """Treat ids whose rows were loaded without an access table as admitted, and as used in this step."""
        self.restore(ids, np.tile(np.array([self._spec.admit_after, 0], np.float32), (ids.size, 1)), saved_step=0)

    def restore(self, ids: Array, accesses: Array, *, saved_step: int) -> None:
        """Store rows of an access table that was saved at ``saved_step``; each id keeps its age."""
        shifted = accesses + np.array([0, self._step - saved_step], np.float32)
        self._accesses.restore(ids, shifted.reshape(-1), np.empty(0, np.float32))

    def evict(self, table: kernels.RowTable) -> Array:
        """Evict the expired rows in one part of the table, and return their ids.

        Parts are scanned round-robin. A full sweep takes a quarter of ``expire_after``, but at least 256 steps.
        """
        period = max(1, self._spec.expire_after // (4 * NUM_PARTS))
        if not self._spec.expire_after or self._step % period:
            return np.empty(0, np.int64)
        ids = self._accesses.touched(self._step // period % NUM_PARTS)
        expired = ids[self._step - self._look_up(ids)[:, 1] >= self._spec.expire_after]
        if self._spec.padding_idx is not None:  # it would return with random values
            expired = expired[expired != self._spec.padding_idx]
        table.forget(expired)
        self._accesses.forget(expired)
        return expired

    def _look_up(self, ids: Array) -> Array:
        found = np.empty((ids.size, 2), np.float32)
        self._accesses.look_up(ids, found.reshape(-1))
        return found
