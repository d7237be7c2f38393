"""The rows that one server stores, and their way into and out of a checkpoint."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence

import numpy as np

from hpcps import kernels
from hpcps.checkpoint.reader import CheckpointReader
from hpcps.checkpoint.saved_table import Chunk, SavedTable, saved_tables
from hpcps.comm.channel import Array
from hpcps.embedding.admission import Admission, access_spec
from hpcps.embedding.optimizers import make_table, state_dim
from hpcps.embedding.partition import initial_partition
from hpcps.embedding.protocol import NUM_PARTS
from hpcps.embedding.snapshot import RowSnapshot
from hpcps.protocol.table_spec import ANY_ID, RowInit, TableSpec

__all__ = ["TableStore", "read_rows"]

_MIN_HASHED_IDS = 1 << 32
"""A table with this many possible ids never changes to a direct index; see ``ext/row_store.h``."""


class TableStore:
    """The part of `RowServer` that handles no messages; that class documents the arguments."""

    def __init__(
        self,
        server: int,
        tables: Sequence[TableSpec],
        *,
        num_servers: int,
        memory: kernels.RowMemory | None,
        folder: str,
    ) -> None:
        self._server = server
        self._num_tables = len(tables)
        tracked = tables if any(spec.tracks_accesses for spec in tables) else ()
        self._specs = [*tables, *map(access_spec, tracked)]
        """The job's tables, followed by an access table for each if any of them uses admission or expiry."""
        self._memory = memory
        self._directory = folder
        self._tables = list(map(self._make_table, range(len(self._specs))))
        self._num_steps = [0] * len(self._specs)
        self._saved: list[SavedTable] = []
        self._replaced: dict[int, kernels.RowTable] = {}
        """The previous rows of a table, from `begin_load` to `end_load`."""
        self._partition = initial_partition([1.0] * num_servers)

    def snapshot(self) -> RowSnapshot:
        """Start a snapshot of all stored rows and of the step count of each table.

        Raises:
            OSError: there is not enough disk space for it.
        """
        metadata = {}
        for index, spec in enumerate(self._specs):
            metadata[f"tables/{index}/steps"] = np.array([self._num_steps[index]])
            metadata[f"tables/{index}/seed"] = np.array([spec.seed])
            metadata[f"tables/{index}/scale"] = np.array([spec.scale])
        tables = [(table, spec.dim, state_dim(spec)) for table, spec in zip(self._tables, self._specs, strict=True)]
        return RowSnapshot(tables, metadata, self._directory)

    def read(self, saved: CheckpointReader) -> None:
        """Open the tables in a checkpoint, which may have been saved by any number of servers.

        Raises:
            StorageError: a file is damaged.
        """
        self._saved = saved_tables(saved.metadata["tables"], saved.tables()) if self._tables else []

    def apply_checkpoint(self) -> None:
        """Restore this server's rows from the checkpoint passed to `read`."""
        for index, saved in enumerate(self._saved):
            self._reset(index, saved.initial)
            self._fill(index, saved, with_state=True)
        self._saved = []

    def start_from(self, index: int, saved: SavedTable) -> str:
        """Give a table the rows of another job's table of the same width; returns what it got, for the log."""
        spec = self._specs[index]
        initial = saved.initial
        if initial is not None and not saved.is_seeded:  # std matters only for new ids, so the script decides
            initial = RowInit(initial.seed, spec.scale)
        previous = self._reset(index, initial)
        for parts in self._part_ranges() if spec.num_rows > saved.num_rows else ():
            ids = previous.touched(*parts)
            self._copy_rows(index, previous, ids[ids >= saved.num_rows])
        self._fill(index, saved, with_state=saved.rule == spec.rule)
        return _describe_start(spec, saved)

    def begin_load(self, index: int, initial: RowInit | None) -> None:
        """Empty a table for loaded ids and rows. ``initial`` is its new seed and standard deviation, if any."""
        self._replaced[index] = self._reset(index, initial)

    def end_load(self, index: int) -> None:
        """Admit the loaded rows. As in torch, loading leaves their optimizer state as it was."""
        previous = self._replaced.pop(index)
        table = self._tables[index]
        spec = self._specs[index]
        for parts in self._part_ranges() if previous.num_touched or spec.tracks_accesses else ():
            ids = table.touched(*parts)
            self._admit_loaded(index, ids)
            ids = np.intersect1d(ids, previous.touched(*parts), assume_unique=True)
            values = np.empty(ids.size * spec.dim, np.float32)
            table.look_up(ids, values)
            self._copy_rows(index, previous, ids)
            table.write(ids, values, spec.initial_state)

    def _part_ranges(self) -> list[tuple[int, int]]:
        """Split a table for `touched`: finely if memory is bounded, else coarsely, as each call may scan all ids."""
        num_parts = 1 if self._memory is not None else 16
        return [(first, num_parts) for first in range(0, NUM_PARTS, num_parts)]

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
        padding = padding[self._partition.owners(padding) == self._server]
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
            own = np.flatnonzero((self._partition.owners(ids) == self._server) & (ids <= spec.num_rows - 1))
            yield ids.take(own), values.take(own, axis=0), state.take(own, axis=0)

    def _copy_rows(self, index: int, source: kernels.RowTable, ids: Array) -> None:
        values, state = read_rows(source, self._specs[index], ids)
        self._tables[index].restore(ids, values, state)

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


def read_rows(table: kernels.RowTable, spec: TableSpec, ids: Array) -> tuple[Array, Array]:
    """The values and the optimizer state of stored rows."""
    values = np.empty(ids.size * spec.dim, np.float32)
    state = np.empty(ids.size * state_dim(spec), np.float32)
    table.read(ids, values, state)
    return values, state
