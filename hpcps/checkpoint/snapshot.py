"""A copy-on-write snapshot of a server's state: each shard is copied when the server is idle, or before it changes."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from hpcps.checkpoint.hooks import SnapshotHook
from hpcps.checkpoint.reader import copy_shard
from hpcps.comm.channel import Array
from hpcps.server.shard_store import ShardStore

__all__ = ["Snapshot"]


class Snapshot:
    """The arrays of one server's checkpoint file. The next snapshot reuses the shards' buffers.

    Args:
        store: the server's shards.
        hooks: other features whose state belongs in the snapshot.
    """

    def __init__(self, store: ShardStore, hooks: Sequence[SnapshotHook]) -> None:
        self._store = store
        self._hooks = hooks
        self._copies: dict[int, dict[str, Array]] = {}
        self._pending: set[int] = set()
        """Shards that are not copied yet, and have not changed since `begin`."""
        store.before_change = self._copy

    @property
    def copying(self) -> bool:
        """True until everything is copied."""
        return bool(self._pending) or any(hook.copying for hook in self._hooks)

    def begin(self) -> None:
        """Fix the current state as the one to save.

        Raises:
            OSError: a hook has no space for its copy.
        """
        for hook in self._hooks:
            hook.begin_snapshot()
        self._pending = set(self._store.keys)
        self._copies = {key: self._copies.get(key, {}) for key in sorted(self._pending)}

    def copy_next(self) -> None:
        """Copy one shard, or one piece of a hook's state."""
        if self._pending:
            self._copy(min(self._pending))
            return
        for hook in self._hooks:
            if hook.copying:
                hook.copy_next()
                return

    def take(self) -> dict[str, Array]:
        """The copied arrays by their names in the file; those of shards stay valid until the next `begin`."""
        arrays = {f"shards/{key}/{name}": array for key, parts in self._copies.items() for name, array in parts.items()}
        for hook in self._hooks:
            arrays |= hook.take_snapshot()
        return arrays

    def preallocation(self) -> Callable[[], None]:
        """A task for any thread that allocates the buffers: page faults would dominate the first snapshot."""
        store = self._store
        shards = {key: (store.shard(key), store.values(key), dict(store.saved_state(key))) for key in store.keys}

        def allocate() -> None:
            for key, state in shards.items():
                if key not in self._copies:
                    self._copies.setdefault(key, copy_shard(*state))

        return allocate

    def _copy(self, key: int) -> None:
        if key in self._pending:
            self._pending.remove(key)
            state = self._store.shard(key), self._store.values(key), self._store.saved_state(key)
            self._copies[key] = copy_shard(*state, spare=self._copies[key]) | self._store.take_residuals(key)
