"""All that a server holds as it is at one moment, copied while it serves: each shard or row before its next update."""

from __future__ import annotations

from collections.abc import Callable

from hpcps.checkpoint.reader import lay_out
from hpcps.comm.channel import Array
from hpcps.embedding.server import Rows
from hpcps.embedding.snapshot import RowSnapshot
from hpcps.server.shard_store import ShardStore

__all__ = ["Snapshot"]


class Snapshot:
    """Copies of shards under the names of a file; the next ones are written over them.

    Args:
        store: the server's shards.
        rows: of embedding tables.
    """

    def __init__(self, store: ShardStore, rows: Rows) -> None:
        self._store = store
        self._rows = rows
        self._row_copy: RowSnapshot | None = None
        self._copies: dict[int, dict[str, Array]] = {}
        self._missing: set[int] = set()
        """Shards that are still as they were at that moment."""
        store.before_change = self._copy

    @property
    def under_way(self) -> bool:
        """True until everything is copied."""
        return bool(self._missing) or (self._row_copy is not None and self._row_copy.under_way)

    def begin(self) -> None:
        """This is the moment.

        Raises:
            OSError: there is no room for all rows.
        """
        self._row_copy = self._rows.copy()
        self._missing = set(self._store.keys)
        self._copies = {key: self._copies.get(key, {}) for key in sorted(self._missing)}

    def resume_from(self) -> None:
        """Copy another shard, or a piece of the rows."""
        if self._missing:
            self._copy(min(self._missing))
        elif self._row_copy is not None and self._row_copy.under_way:
            self._row_copy.resume_from()

    def arrays(self) -> dict[str, Array]:
        """The copies; those of shards stay as they are until the next moment."""
        rows, self._row_copy = self._row_copy, None
        shards = {f"shards/{key}/{name}": array for key, parts in self._copies.items() for name, array in parts.items()}
        return shards | (rows.arrays() if rows is not None else {})

    def preparation(self) -> Callable[[], None]:
        """For any thread, to make the first snapshot quick: most of it is the first use of new memory."""
        store = self._store
        shards = {key: (store.shard(key), store.values(key), dict(store.memory(key))) for key in store.keys}

        def prepare() -> None:
            for key, (shard, values, memory) in shards.items():
                if key not in self._copies:
                    self._copies.setdefault(key, lay_out(shard, values, memory))

        return prepare

    def _copy(self, key: int) -> None:
        if key in self._missing:
            self._missing.remove(key)
            state = self._store.shard(key), self._store.values(key), self._store.memory(key)
            self._copies[key] = lay_out(*state, spare=self._copies[key]) | self._store.take_residuals(key)
