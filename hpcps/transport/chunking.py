"""Splits large buffers into pieces, and paces them. MPI counts end at 2**31 - 1, and some collectives accept less."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from hpcps.core.units import MiB
from hpcps.transport.base import Array
from hpcps.transport.timeline import nothing

__all__ = ["PacedQueue", "Start", "countdown", "pieces"]

_PIECE_BYTES = 64 * MiB

Start: TypeAlias = Callable[[Callable[..., None]], None]
"""Starts a transfer. Its argument must be called when that has completed, but not before this function returns."""


def pieces(buffer: Array, longest_bytes: int = _PIECE_BYTES) -> list[Array]:
    """Split a one-dimensional buffer into views, in order. An empty buffer gives one piece."""
    step = max(1, longest_bytes // buffer.dtype.itemsize)
    return [buffer[at : at + step] for at in range(0, max(1, buffer.size), step)]


def countdown(number: int, done: Callable[[], None]) -> Callable[[], None]:
    """Return a function whose last of so many calls calls ``done``."""
    calls = itertools.count(1)
    return lambda: done() if next(calls) == number else None


class PacedQueue:
    """Starts transfers in order while the cost of those in flight is below ``limit``. Progress thread only."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.num_inflight = 0
        self._cost = 0.0
        self._is_closed = False
        self._waiting: list[tuple[int, int, float, Start, Callable[[], None]]] = []
        self._numbers = itertools.count()

    def add(self, cost: float, start: Start, done: Callable[[], None] = nothing, *, priority: int = 0) -> None:
        """Queue a transfer, ahead of those with a higher ``priority`` number."""
        heapq.heappush(self._waiting, (priority, next(self._numbers), cost, start, done))
        self._start_waiting()

    def close(self) -> None:
        """Start no further transfer that has a cost."""
        self._is_closed = True

    def _start_waiting(self) -> None:
        while self._waiting and self._cost < self.limit:
            _, _, cost, start, done = heapq.heappop(self._waiting)
            if cost and self._is_closed:
                continue
            self._cost += cost
            self.num_inflight += 1
            start(partial(self._on_complete, cost, done))

    def _on_complete(self, cost: float, done: Callable[[], None], *_: object) -> None:
        self._cost -= cost
        self.num_inflight -= 1
        self._start_waiting()
        done()
