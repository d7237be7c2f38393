"""A queue of calls that each wait for a condition, such as the end of a device's copy, and for all earlier calls."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from hpcps.transport.base import Transport

__all__ = ["InOrder"]


class InOrder:
    """Progress thread only.

    Args:
        transport: polls the conditions.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._waiting: deque[tuple[Callable[[], None], Callable[[], bool] | None]] = deque()

    def call(self, function: Callable[[], None], *, when: Callable[[], bool] | None = None) -> None:
        """Call a function after all earlier ones, once its condition holds; at once if both are so already."""
        self._waiting.append((function, when))
        if len(self._waiting) == 1:
            self._run()

    def _run(self) -> None:
        while self._waiting:
            function, when = self._waiting[0]
            if when is not None and not when():
                self._transport.call(self._run, when=when)
                return
            function()  # still in the queue, so that a call from inside it waits its turn
            self._waiting.popleft()
