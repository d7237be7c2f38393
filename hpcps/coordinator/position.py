"""A job's position in its data, and the hook through which the coordinator offers it to checkpoints."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

from hpcps.coordinator.batches import Loader, Pass
from hpcps.errors import DataError

__all__ = ["CheckpointHook", "LoaderPositions", "Position"]

Position: TypeAlias = dict[str, Any]
"""JSON values: ``num_batches`` and ``num_samples`` trained so far, ``first_loader`` and ``loaders``; for the last two
see `LoaderPositions`."""


class CheckpointHook:
    """Everything that the coordinator knows about checkpoints. This base class never saves."""

    @property
    def saving(self) -> bool:
        """True while a checkpoint is in progress; shards must not migrate meanwhile."""
        return False

    def before_batch(self, position: Position, in_pass: tuple[int, int], steps_ahead: int) -> tuple[str, bool]:
        """All workers will be between two steps before the first batch of a new plan.

        Args:
            position: the job's position before that batch.
            in_pass: its loader and epoch.
            steps_ahead: steps until the first worker reaches it.

        Returns:
            Where the workers save there (empty: they do not), and whether the job then exits.
        """
        return "", False

    def limit_plan(self, num_batches: int, length: int) -> int:
        """Shorten a plan that follows ``num_batches`` batches, so that it ends where a checkpoint may be due."""
        return length

    def on_pass_left(self, in_pass: tuple[int, int], ranks: Sequence[int]) -> None:
        """These workers will not reach the remaining batches of a loader's epoch."""

    def on_worker_done(self, rank: int) -> None:
        """A worker has sent its last message."""

    def poll(self) -> None:
        """The first server has handled its queued messages."""


class LoaderPositions:
    """Saves and restores the position of each loader.

    A position is ``[epoch, cursor, num_samples, num_repeated]``: the next epoch, its samples that are already used, the
    size of the dataset, and the finished epochs that the script will enter again after a resume.

    Args:
        loaders: the coordinator's loaders by index, which it keeps adding to.

    Attributes:
        first_loader: index of the first loader that the script creates within its current epoch.
    """

    def __init__(self, loaders: Mapping[int, Loader]) -> None:
        self._loaders = loaders
        self._resumed: list[list[int]] = []
        self._script_marks_epochs = False
        self.first_loader = 0

    def between_epochs(self) -> list[list[int]]:
        """The positions of all loaders if none is in the middle of an epoch."""
        positions = dict(enumerate(self._resumed))
        for index, loader in self._loaders.items():
            positions[index] = [loader.next_epoch, 0, loader.num_samples, loader.epochs_to_repeat(loader.next_epoch)]
        return [positions[index] for index in sorted(positions)]

    def before_batch(self, index: int, epoch: int, pass_: Pass) -> list[list[int]]:
        """The positions of all loaders before the next batch of one loader's epoch."""
        positions = self.between_epochs()
        loader = self._loaders[index]
        positions[index] = [epoch, pass_.cursor, loader.num_samples, loader.epochs_to_repeat(epoch)]
        return positions

    def on_epoch(self) -> None:
        """An epoch of the script begins."""
        self.first_loader = max(self.first_loader, *(index + 1 for index in self._loaders), 0)
        self._script_marks_epochs = True
        for loader in self._loaders.values():
            loader.open()

    def resume(self, position: Mapping[str, Any]) -> None:
        """Move the open loaders, and those opened later, to a saved position."""
        self._resumed = position["loaders"]
        self.first_loader = position["first_loader"]
        for index, loader in self._loaders.items():
            self.seek(index, loader)

    def seek(self, index: int, loader: Loader) -> None:
        """Move a loader to its saved position, if it has one.

        Raises:
            DataError: that position is in the middle of an epoch, and the size of the dataset has changed.
        """
        saved = self._resumed[index] if index < len(self._resumed) else [0, 0, loader.num_samples, 0]
        epoch, cursor, num_samples, loader.num_repeated = saved
        if cursor and num_samples != loader.num_samples:
            raise DataError(
                f"cannot resume in the middle of an epoch of loader {index}: it has {loader.num_samples} samples, had"
                f" {num_samples} when the job was saved; use the same data, or another checkpoint directory"
            )
        loader.resume_at = epoch, cursor
        if self._script_marks_epochs:
            loader.open()
