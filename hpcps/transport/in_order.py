"""A FIFO queue of calls that may each wait for a condition, such as the end of a device copy."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from hpcps.transport.base import Transport

__all__ = ["InOrder"]


class InOrder:
    """Runs calls in order and lets the transport poll their conditions. Progress thread only."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._waiting: deque[tuple[Callable[[], None], Callable[[], bool] | None]] = deque()

    def call(self, function: Callable[[], None], *, when: Callable[[], bool] | None = None) -> None:
        """Call ``function`` after all earlier calls and once ``when`` holds; immediately if possible."""
        self._waiting.append((function, when))
        if len(self._waiting) == 1:
            self._run()

    def _run(self) -> None:
        while self._waiting:
            function, when = self._waiting[0]
            if when is not None and not when():
                self._transport.call(self._run, when=when)
                return
            function()  # still queued, so a nested call runs after it
            self._waiting.popleft()
