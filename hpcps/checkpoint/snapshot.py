"""A copy-on-write snapshot of a server's state: each shard is copied when the server is idle, or before it changes."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from hpcps.checkpoint.hooks import SnapshotHook
from hpcps.checkpoint.reader import copy_shard
from hpcps.comm.channel import Array
from hpcps.core.layout import Shard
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
        self._with_values = True
        self._with_optimizer = True
        store.before_change = self._copy

    @property
    def copying(self) -> bool:
        """True until everything is copied."""
        return bool(self._pending) or any(hook.copying for hook in self._hooks)

    def begin(self, *, with_values: bool, with_optimizer: bool) -> None:
        """Fix the current state as the one to save, without what the workers upload.

        Raises:
            OSError: a hook has no space for its copy.
        """
        for hook in self._hooks:
            hook.begin_snapshot()
        self._with_values = with_values
        self._with_optimizer = with_optimizer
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
        shards = {key: self._state(key) for key in self._store.keys}

        def allocate() -> None:
            for key, state in shards.items():
                if key not in self._copies:
                    self._copies.setdefault(key, copy_shard(*state))

        return allocate

    def _copy(self, key: int) -> None:
        if key in self._pending:
            self._pending.remove(key)
            self._copies[key] = copy_shard(*self._state(key), spare=self._copies[key])

    def _state(self, key: int) -> tuple[Shard, Array | None, dict[str, Array]]:
        store = self._store
        values = store.values(key) if self._with_values else None
        inner = store.optimizer_state(key) if self._with_optimizer else {}
        return store.shard(key), values, {**inner, **store.outer_state(key)}
