"""Usage counters and bandwidth emulation for a rank's link."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

__all__ = ["NO_USE", "EmulatedLink", "Link", "LinkMeter", "LinkUse", "Throttle"]


class LinkUse(NamedTuple):
    """Cumulative pushes to one server, or pull responses from it.

    ``busy_s`` is the time with at least one body in flight; it excludes time in the send queue.
    """

    num_frames: int = 0
    num_bytes: int = 0
    busy_s: float = 0.0


NO_USE = LinkUse()


class LinkMeter:
    """Accumulates the `LinkUse` of transfers that may overlap."""

    def __init__(self) -> None:
        self.use = NO_USE
        """Replaced atomically, because another thread reads it."""
        self._last_end_s = 0.0

    def add(self, num_bytes: int, *, began_s: float, now_s: float) -> None:
        """Record a completed transfer."""
        frames, total_bytes, busy_s = self.use
        busy_s += max(0.0, now_s - max(began_s, self._last_end_s))
        self._last_end_s = now_s
        self.use = LinkUse(frames + 1, total_bytes + num_bytes, busy_s)


class Throttle:
    """Computes completion times on an emulated link that carries one transfer at a time.

    Args:
        bytes_per_s: bandwidth of the link.
    """

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._free_s = 0.0

    def reserve(self, num_bytes: int, *, now_s: float) -> float:
        """Reserve the link after all earlier reservations, and return when the transfer completes."""
        self._free_s = max(now_s, self._free_s) + num_bytes / self._bytes_per_s
        return self._free_s


class Link:
    """A rank's real link, which adds no delay.

    Attributes:
        emulated_bytes_per_s: the bandwidth in each direction if the link is emulated, else 0.
    """

    emulated_bytes_per_s = 0.0

    def effective_rate(self, physical_bytes_per_s: float) -> float:
        """The bandwidth that transfers get, given that of the network; 0: there is no link."""
        return self.emulated_bytes_per_s or physical_bytes_per_s

    def upload(self, num_bytes: int, then: Callable[[], None]) -> None:
        """Call ``then`` once the link has carried these outgoing bytes and all earlier ones."""
        then()

    def download(self, num_bytes: int, then: Callable[[], None]) -> None:
        """Call ``then`` once the link has carried these incoming bytes and all earlier ones."""
        then()


class EmulatedLink(Link):
    """A link of a given bandwidth. ``up`` and ``down`` are each the `InOrder.call` of one direction."""

    def __init__(self, bytes_per_s: float, *, up: Callable[..., None], down: Callable[..., None]) -> None:
        self.emulated_bytes_per_s = bytes_per_s
        self._up = Throttle(bytes_per_s), up
        self._down = Throttle(bytes_per_s), down

    def upload(self, num_bytes: int, then: Callable[[], None]) -> None:
        _delay(*self._up, num_bytes, then)

    def download(self, num_bytes: int, then: Callable[[], None]) -> None:
        _delay(*self._down, num_bytes, then)


def _delay(throttle: Throttle, call: Callable[..., None], num_bytes: int, then: Callable[[], None]) -> None:
    due_s = throttle.reserve(num_bytes, now_s=time.monotonic())
    call(then, when=lambda: time.monotonic() >= due_s)
