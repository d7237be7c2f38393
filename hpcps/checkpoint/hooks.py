"""The interfaces by which another feature adds its state to checkpoints, on a server and on a worker."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Any, Protocol

from hpcps.checkpoint.reader import CheckpointReader
from hpcps.checkpoint.saved_table import SavedTable
from hpcps.comm.channel import Array

__all__ = ["SnapshotHook", "SnapshotHooks"]


class SnapshotHook(Protocol):
    """State on a server, besides the dense shards, that is saved and restored with them."""

    def index_fields(self) -> dict[str, Any]:
        """JSON values to add to the checkpoint's index."""

    def mismatches(self, index: Mapping[str, Any]) -> list[str]:
        """The differences that keep this job from resuming from a checkpoint with this index, one phrase each."""

    def begin_snapshot(self) -> None:
        """Fix the state to save. Later updates must not change the snapshot.

        Raises:
            OSError: there is no space for it.
        """

    @property
    def copying(self) -> bool:
        """True until the snapshot is completely copied."""

    def copy_next(self) -> None:
        """Copy the next piece of the snapshot; the server handles no messages meanwhile."""

    def take_snapshot(self) -> dict[str, Array]:
        """Hand over the copied arrays, by their names in the server's file."""

    def read_checkpoint(self, checkpoint: CheckpointReader) -> None:
        """Read this server's state from a checkpoint, without applying it yet.

        Raises:
            StorageError: a file is damaged.
        """

    def apply_checkpoint(self) -> None:
        """Replace the state by what was read. Must not fail."""

    def start_from(self, table: int, saved: SavedTable) -> str:
        """Give one of the job's tables the rows of another job; say what it got."""


class SnapshotHooks(Protocol):
    """The worker's side of a feature whose state is on the servers, which save it."""

    loaded: dict[int, int]
    """By table, a digest of the rows that the script has loaded since its last step."""

    def settle(self) -> None:
        """Wait until the servers have applied all that the feature pushed."""

    def invalidate(self) -> None:
        """Drop cached server state: the servers have read a checkpoint."""

    def excluded(self) -> AbstractContextManager[None]:
        """Return a context in which the ``state_dict`` of a module omits the feature's state."""

    def placeholders(self) -> list[Any]:
        """Return the parameter that stands for each of the feature's tables."""

    def before_load(self) -> None:
        """Stop using the state on the servers, which are about to replace it. Collective over the workers."""

    def put_back(self) -> None:
        """Undo the loads that a resumed script has repeated. Collective over the workers."""

    def seeded(self) -> list[bool]:
        """Return for each table whether evaluation gives seeded values to ids without a row, and not zeros."""

    def note_loaded(self, table: int, *, is_seeded: bool) -> None:
        """Record that the servers have read a table's rows from a file."""
