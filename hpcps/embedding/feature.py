"""Embedding tables as a server feature: registers the handlers of row messages, and adds the rows to checkpoints."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from typing import Any

from hpcps import kernels
from hpcps.checkpoint.hooks import SnapshotHook
from hpcps.checkpoint.reader import CheckpointReader
from hpcps.checkpoint.saved_table import SavedTable
from hpcps.comm.channel import Array, BulkMessage
from hpcps.core.names import plain_name
from hpcps.embedding.protocol import BeginTableLoad, EndTableLoad, TableLoadAck, is_row_message
from hpcps.embedding.server import RowServer
from hpcps.embedding.snapshot import RowSnapshot
from hpcps.protocol.control_wire import encode_control
from hpcps.protocol.messages import BulkKind
from hpcps.protocol.table_spec import RowInit
from hpcps.server.context import ServerContext
from hpcps.server.feature import Feature
from hpcps.server.parts import ServerParts

__all__ = ["EmbeddingFeature"]


class EmbeddingFeature(Feature, SnapshotHook):
    """The embedding rows of one server."""

    def __init__(self, context: ServerContext) -> None:
        self._context = context
        self._rows: RowServer | None = None
        self._sizes: list[list[str | int]] = []
        """Name, number of rows and width of each table."""
        self._rules: list[str] = []
        self._snapshot: RowSnapshot | None = None

    def open(self, parts: ServerParts) -> None:
        """Create the tables that the workers registered."""
        context = self._context
        tables = parts.registration.tables
        limits = context.config.tables
        spill_dir = (limits.dir or tempfile.gettempdir()) if tables and limits.memory_bytes else ""
        memory = kernels.RowMemory(spill_dir, limits.memory_bytes) if spill_dir else None
        self._rows = RowServer(
            context.channel,
            context.index,
            tables,
            memory=memory,
            folder=spill_dir,
            device=context.emulated,
        )
        self._sizes = [[table.name, table.num_rows, table.dim] for table in tables]
        self._rules = [table.rule for table in tables]
        context.handlers.on_control(BeginTableLoad, self._on_load)
        context.handlers.on_control(EndTableLoad, self._on_load)
        for kind in filter(is_row_message, BulkKind):
            context.handlers.on_bulk(kind, self._on_rows)

    def close(self) -> None:
        """Release the row messages that are still queued."""
        if self._rows is not None:
            self._rows.close()

    def _on_rows(self, _head: bytes, bulk: BulkMessage) -> None:
        began_s = self._context.clock()
        self._opened.on_bulk(bulk)
        self._context.channel.timeline.add("apply", began_s, what="rows of tables")

    def _on_load(self, message: BeginTableLoad | EndTableLoad) -> None:
        if isinstance(message, BeginTableLoad):
            self._opened.begin_load(message.table, RowInit(int(message.seed), message.scale) if message.seed else None)
        else:
            self._opened.end_load(message.table)
        self._context.channel.send(message.rank, encode_control(TableLoadAck(server=self._context.index)))

    @property
    def _opened(self) -> RowServer:
        assert self._rows is not None  # messages about rows and checkpoints come after the shard layout
        return self._rows

    # --- snapshot hook -----------------------------------------------------------------------------

    def index_fields(self) -> dict[str, Any]:
        """The names, sizes and row optimizers of the tables."""
        return {"tables": self._sizes, "table_rules": self._rules}

    def mismatches(self, index: Mapping[str, Any]) -> list[str]:
        """A checkpoint must have tables of the same names, sizes and row optimizers."""
        saved, own = (
            [[plain_name(str(name)), *size] for name, *size in each] for each in (index.get("tables", []), self._sizes)
        )
        if saved != own:
            return [f"its embedding tables were {saved}, are {own}"]
        rules = zip(own, index.get("table_rules", self._rules), self._rules, strict=True)
        return [f"table {name!r} was trained by {old}, now {new}" for (name, *_), old, new in rules if old != new]

    def begin_snapshot(self) -> None:
        """Begin a copy-on-write snapshot of the stored rows."""
        self._snapshot = self._opened.snapshot()

    @property
    def copying(self) -> bool:
        """True until all rows are copied."""
        return self._snapshot is not None and self._snapshot.in_progress

    def copy_next(self) -> None:
        """Copy the next piece of rows."""
        assert self._snapshot is not None
        self._snapshot.copy_chunk()

    def take_snapshot(self) -> dict[str, Array]:
        """Hand over the copied rows."""
        snapshot = self._snapshot
        self._snapshot = None
        return snapshot.arrays() if snapshot is not None else {}

    def read_checkpoint(self, checkpoint: CheckpointReader) -> None:
        """Read the rows that all servers saved."""
        self._opened.read(checkpoint)

    def apply_checkpoint(self) -> None:
        """Load the rows that belong to this server."""
        self._opened.apply_checkpoint()

    def start_from(self, table: int, saved: SavedTable) -> str:
        """Load those of another job's rows that belong to this server."""
        return self._opened.start_from(table, saved)
