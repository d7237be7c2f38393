"""The actions that `CheckpointStateMachine` returns and `CheckpointCoordinator` executes.

"Reports" names the event by which the runtime passes an action's result back.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

from hpcps.checkpoint.messages import FileWritten
from hpcps.coordinator.position import Position
from hpcps.protocol.control_base import ControlMessage

__all__ = [
    "Action",
    "Allocate",
    "Commit",
    "Discard",
    "Inspect",
    "ListCheckpoints",
    "MarkDamaged",
    "OpenDirectory",
    "PollStopFile",
    "Resume",
    "SendToServers",
    "SendToWorker",
    "Verify",
    "Warn",
]


@dataclass(frozen=True, slots=True)
class SendToWorker:
    """Send a message to the worker with this world rank."""

    rank: int
    message: ControlMessage


@dataclass(frozen=True, slots=True)
class SendToServers:
    """Send a message to every server, including this one."""

    message: ControlMessage


@dataclass(frozen=True, slots=True)
class Warn:
    """Log a warning."""

    text: str


@dataclass(frozen=True, slots=True)
class OpenDirectory:
    """Create and lock the checkpoint directory. Reports ``on_opened`` or ``on_refused``."""

    directory: str
    keep: int


@dataclass(frozen=True, slots=True)
class ListCheckpoints:
    """List the checkpoints, optionally after adopting a gathered in-memory one. Reports ``on_listed``."""

    adopt_replicas: bool


@dataclass(frozen=True, slots=True)
class Inspect:
    """Check that a checkpoint fits this job. Reports ``on_inspected``, ``on_refused`` or ``on_unreadable``."""

    path: Path


@dataclass(frozen=True, slots=True)
class Verify:
    """Find out whether an unreadable checkpoint is damaged. Reports ``on_verified``."""

    path: Path
    problem: str


@dataclass(frozen=True, slots=True)
class MarkDamaged:
    """Rename a checkpoint so that no job resumes from it."""

    path: Path


@dataclass(frozen=True, slots=True)
class Resume:
    """Give the workers and the coordinator their state from the inspected checkpoint."""

    path: Path


@dataclass(frozen=True, slots=True)
class PollStopFile:
    """Poll the stop file. Reports ``on_stop_request`` if it is there."""


@dataclass(frozen=True, slots=True)
class Allocate:
    """Choose a new checkpoint's location and, on disk, create it. Reports ``on_allocated``."""

    num_batches: int
    in_memory: bool


@dataclass(frozen=True, slots=True)
class Commit:
    """Write the index of a checkpoint whose files are complete. On disk, reports ``on_committed`` later."""

    location: str
    position: Position
    files: tuple[FileWritten, ...]
    in_memory: bool


@dataclass(frozen=True, slots=True)
class Discard:
    """Delete an incomplete checkpoint from disk."""

    location: str


Action: TypeAlias = (
    SendToWorker
    | SendToServers
    | Warn
    | OpenDirectory
    | ListCheckpoints
    | Inspect
    | Verify
    | MarkDamaged
    | Resume
    | PollStopFile
    | Allocate
    | Commit
    | Discard
)
