"""The interface by which checkpoints recognize the data of a loader."""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import Any, Protocol, TypeAlias

__all__ = ["DataProbe", "Notes", "Verdict"]

Notes: TypeAlias = dict[str, Any]
"""What a checkpoint stores of a loader's data."""


class Verdict(enum.IntEnum):
    """How data compares with a checkpoint's, by growing doubt."""

    SAME = enum.auto()
    SAMPLED = enum.auto()
    """What was compared agrees, but not all was."""
    UNKNOWN = enum.auto()
    RANDOM = enum.auto()
    """It differs, but it also does from one read to the next."""
    NEW = enum.auto()


class DataProbe(Protocol):
    """Notes what a loader yields, and recognizes it in a later run."""

    def start(self) -> Notes:
        """Return the notes, and keep them up to date from now on."""

    def compare(self, saved: Notes) -> Verdict:
        """Compare data that the job does not train on."""

    def follow(self, saved: Notes, report: Callable[[Verdict], None], *, resumes: bool) -> None:
        """Compare the pass that begins now. If it ``resumes`` in the middle, report before its first batch."""
