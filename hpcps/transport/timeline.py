"""Records the trace spans of a rank from any thread. With tracing off, a call costs one flag test."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from hpcps.core.events import Span

__all__ = ["Timeline", "nothing"]

_MAX_SPANS = 200_000
"""A server traces for as long as its slowest worker runs; further spans are dropped."""


def nothing() -> None:
    """Do nothing; ends a span while tracing is off."""


class Timeline:
    """The spans of one rank, on its monotonic clock."""

    def __init__(self) -> None:
        self.is_on = False
        self.spans: list[Span] = []

    def add(self, kind: str, began_s: float, *, what: str = "", num_bytes: int = 0) -> None:
        """Record a span that ends now."""
        if self.is_on and len(self.spans) < _MAX_SPANS:
            self.spans.append(Span(kind, began_s, time.monotonic(), what, num_bytes))

    def begin(self, kind: str, *, to: int, num_bytes: int) -> Callable[[], None]:
        """Start the span of a transfer to a rank (-1: the whole group), and return the function that ends it."""
        if not self.is_on:
            return nothing
        return partial(
            self.add, kind, time.monotonic(), what=f"to rank {to}" if to >= 0 else "to all", num_bytes=num_bytes
        )
