"""The rows that one server stores, and their way into and out of a checkpoint."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import numpy as np

from hpcps import kernels
from hpcps.checkpoint.reader import CheckpointReader
from hpcps.comm.channel import Array
from hpcps.embedding.admission import access_spec
from hpcps.embedding.optimizers import make_table, state_dim
from hpcps.embedding.partition import initial_partition
from hpcps.embedding.snapshot import RowSnapshot
from hpcps.protocol.table_spec import TableSpec

__all__ = ["TableStore"]

_CHUNK_ROWS = 1 << 16
"""Rows read from a checkpoint at a time, because a table may be larger than memory."""
_SAVED = ("ids", "values", "state", "steps", "seed", "scale")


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
        tracked = tables if any(spec.tracks_accesses for spec in tables) else ()
        self._specs = [*tables, *map(access_spec, tracked)]
        """The job's tables, followed by an access table for each if any of them uses admission or expiry."""
        self._memory = memory
        self._directory = folder
        self._tables = [make_table(spec, memory) for spec in self._specs]
        self._num_steps = [0] * len(self._specs)
        self._saved: list[dict[str, Array]] = []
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
        self._saved = saved.tables() if self._tables else []

    def apply_checkpoint(self) -> None:
        """Restore this server's rows from the checkpoint passed to `read`."""
        per_server = self._saved
        self._saved = []
        for index, spec in enumerate(self._specs if per_server else ()):
            if f"{index}/seed" not in per_server[0]:
                break  # the checkpoint has no access tables
            seed, scale = (per_server[0][f"{index}/{key}"][0] for key in ("seed", "scale"))
            self._specs[index] = dataclasses.replace(spec, seed=int(seed), scale=float(scale))
            table = self._tables[index] = make_table(self._specs[index], self._memory)
            for arrays in per_server:
                ids, values, state, steps, *_ = (arrays[f"{index}/{name}"] for name in _SAVED)
                owned = np.flatnonzero(self._partition.owners(ids) == self._server)
                for rows in np.array_split(owned, owned.size // _CHUNK_ROWS + 1):
                    table.restore(ids[rows], _select_rows(values, ids.size, rows), _select_rows(state, ids.size, rows))
                self._num_steps[index] = int(steps[0])


def _select_rows(flat: Array, num_rows: int, selected: Array) -> Array:
    """Select rows of a flattened matrix; the result is flat too."""
    rows: Array = flat.reshape(num_rows, -1)[selected].reshape(-1) if flat.size else flat
    return rows
