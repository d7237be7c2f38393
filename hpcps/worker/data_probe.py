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
    """What was compared agrees."""
    UNKNOWN = enum.auto()
    NEW = enum.auto()


class DataProbe(Protocol):
    """Notes what a loader yields, and recognizes it in a later run."""

    def start(self) -> Notes:
        """Return the notes, and keep them up to date from now on."""

    def compare(self, saved: Notes) -> Verdict:
        """Compare data that the job does not train on."""

    def follow(self, saved: Notes, on_other: Callable[[Verdict], None], *, resumes: bool) -> None:
        """Call ``on_other`` before the first batch if the pass that begins, or ``resumes``, has other samples.

        Its verdict is ``NEW`` unless they may differ only by chance.
        """
