"""One direction of a rank's link: what went over it, in what time, and how long an emulated one would take."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

__all__ = ["NO_USE", "LinkMeter", "LinkUse", "Throttle"]


class LinkUse(NamedTuple):
    """What was pushed to one server so far, or answered by it.

    ``busy_s`` counts the time in which at least one body was under way, the wait for its turn left out.
    """

    num_frames: int = 0
    num_bytes: int = 0
    busy_s: float = 0.0


NO_USE = LinkUse()


class LinkMeter:
    """Counts bodies, of which several may be under way at once."""

    def __init__(self) -> None:
        self.use = NO_USE
        """Replaced as a whole: another thread reads it."""
        self._over_s = 0.0

    def add(self, num_bytes: int, *, began_s: float, now_s: float) -> None:
        """A body is over the link."""
        frames, total_bytes, busy_s = self.use
        busy_s += max(0.0, now_s - max(began_s, self._over_s))
        self._over_s = now_s
        self.use = LinkUse(frames + 1, total_bytes + num_bytes, busy_s)


class Throttle:
    """Says when bytes would be over an emulated link that carries one thing after the other.

    Args:
        bytes_per_s: rate of the link; 0: as fast as it goes.
    """

    def __init__(self, bytes_per_s: float = 0.0) -> None:
        self._bytes_per_s = bytes_per_s
        self._free_s = 0.0
        self.waiting: deque[tuple[float, Callable[[], None]]] = deque()
        """When each transfer of a stream is over, and what follows it."""

    @property
    def is_real(self) -> bool:
        """True where nothing is emulated."""
        return self._bytes_per_s == 0

    def reserve(self, num_bytes: int, *, now_s: float) -> float:
        """Take the link for so many bytes, after all that was taken before. Returns: when they are over."""
        if self.is_real:
            return now_s
        self._free_s = max(now_s, self._free_s) + num_bytes / self._bytes_per_s
        return self._free_s
