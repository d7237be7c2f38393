"""The bell that wakes the communication thread.

This rank's other threads ring it, its neighbours on the host, and the kernel for an MPI that waits for its sockets.
"""

from __future__ import annotations

import contextlib
import os
import select
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

__all__ = ["WakeupPipe", "PeerWakeups", "find_event_loops"]

_SELECT_FILES = 1024
_SHORT_S = 0.001
"""Below it only this process and its neighbours ring."""
_MOST_FILES = 8


def find_event_loops() -> frozenset[int]:
    """Files of this process that are readable while one of its event loops has something to do."""
    found = set()
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):  # the folder's own file is closed by now
            if "[eventpoll]" in os.readlink(link):
                found.add(int(link.name))
    return frozenset(found)


class WakeupPipe:
    """One thread listens, any may ring, and so may other processes of the same user."""

    def __init__(self) -> None:
        self._sound, self.rope = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        """The second file is for those who ring: whatever is written there is heard."""
        self._all = select.epoll()
        self.add([self._sound])
        self._is_heard = False

    def add(self, files: Iterable[int]) -> None:
        """From now on these ring too, as long as they can be read."""
        for file in files:
            self._all.register(file, select.EPOLLIN)

    def ring(self) -> None:
        """There is something to do."""
        if self._is_heard:
            self._is_heard = False
            _pull(self.rope)

    def listen(self, longest_s: float, *, unless: Callable[[], object]) -> bool:
        """Sleep until it rings; True if it did.

        Args:
            longest_s: longest sleep.
            unless: tells whether there is something to do; who made it so may have rung already.
        """
        self._is_heard = True
        rang = unless() or self._sleep(longest_s)
        self._is_heard = False
        return bool(rang)

    def _sleep(self, longest_s: float) -> bool:
        """True if anything rang; select sleeps for less than a millisecond, but not for files with high numbers."""
        if longest_s < _SHORT_S and self._sound < _SELECT_FILES:
            found = select.select([self._sound], [], [], longest_s)[0]
        else:
            found = [file for file, _ in self._all.poll(longest_s, _MOST_FILES)]
        if self._sound in found:
            os.read(self._sound, 1 << 16)
        return bool(found)

    def close(self) -> None:
        """Nobody listens any more."""
        self._is_heard = False
        self._all.close()
        os.close(self._sound)
        os.close(self.rope)


class PeerWakeups:
    """The bells of other ranks of this host, opened through /proc as their memory is.

    Args:
        ropes: by rank, its process and the file there that rings its bell.
    """

    def __init__(self, ropes: Mapping[int, tuple[int, int]]) -> None:
        self._ropes = {
            rank: os.open(f"/proc/{process}/fd/{rope}", os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
            for rank, (process, rope) in ropes.items()
        }

    @property
    def ranks(self) -> frozenset[int]:
        """Whose bells these are."""
        return frozenset(self._ropes)

    def ring(self, rank: int) -> None:
        """There is something to do for a rank; nothing happens if it is of another host, or gone."""
        if rank in self._ropes:
            _pull(self._ropes[rank])

    def close(self) -> None:
        """Nobody rings any more."""
        for rope in self._ropes.values():
            os.close(rope)
        self._ropes.clear()


def _pull(rope: int) -> None:
    with contextlib.suppress(BlockingIOError, BrokenPipeError):  # it rings already, or nobody is there any more
        os.write(rope, b"!")
