"""What a rank does from when to when, noted by any of its threads while somebody traces; else it costs a test."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from hpcps.core.events import Span

__all__ = ["Timeline", "nothing"]

MOST_SPANS = 200_000
"""A server traces for as long as its slowest worker takes; what comes after so many is left out."""


def nothing() -> None:
    """Ends a span that nobody notes."""


class Timeline:
    """The spans of one rank, by its own rising clock."""

    def __init__(self) -> None:
        self.is_on = False
        self.spans: list[Span] = []

    def add(self, kind: str, began_s: float, *, what: str = "", num_bytes: int = 0) -> None:
        """Something ends now."""
        if self.is_on and len(self.spans) < MOST_SPANS:
            self.spans.append(Span(kind, began_s, time.monotonic(), what, num_bytes))

    def begin(self, kind: str, *, to: int, num_bytes: int) -> Callable[[], None]:
        """Bytes set out for a rank, or for -1: the group; returns what to call when they are there."""
        if not self.is_on:
            return nothing
        return partial(
            self.add, kind, time.monotonic(), what=f"to rank {to}" if to >= 0 else "to all", num_bytes=num_bytes
        )
