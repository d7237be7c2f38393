"""The pipe that wakes the progress thread.

Wakeups come from this rank's other threads, from other ranks of the host, and from the kernel if MPI waits on sockets.
"""

from __future__ import annotations

import contextlib
import os
import select
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

__all__ = ["PeerWakeups", "WakeupPipe", "find_event_loops"]

_SELECT_FILES = 1024
_SHORT_S = 0.001
"""Shorter sleeps watch only the pipe, not MPI's event loops."""
_MAX_EVENTS = 8


def find_event_loops() -> frozenset[int]:
    """Return this process's epoll descriptors. Each is readable while its event loop has work."""
    found = set()
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):  # the directory's own descriptor is already closed
            if "[eventpoll]" in os.readlink(link):
                found.add(int(link.name))
    return frozenset(found)


class WakeupPipe:
    """One thread waits; any thread, or any process of the same user, may notify it."""

    def __init__(self) -> None:
        self.read_fd, self.write_fd = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        """Any write to ``write_fd`` is a notification."""
        self._epoll = select.epoll()
        self._epoll.register(self.read_fd, select.EPOLLIN)
        self._is_waiting = False

    def add(self, files: Iterable[int]) -> None:
        """Also wake up while one of these descriptors is readable."""
        for file in files:
            self._epoll.register(file, select.EPOLLIN)

    def notify(self) -> None:
        """Wake the waiting thread, if there is one."""
        if self._is_waiting:
            self._is_waiting = False
            _notify(self.write_fd)

    def wait(self, longest_s: float, *, unless: Callable[[], object], hears_network: bool = True) -> bool:
        """Sleep until a notification arrives; return False on timeout.

        Args:
            longest_s: the timeout.
            unless: returns whether work is pending, whose notification may have come before this call.
            hears_network: the descriptors of `add` end the sleep too.
        """
        self._is_waiting = True
        woken = unless() or self._sleep(longest_s, hears_network and longest_s >= _SHORT_S)
        self._is_waiting = False
        return bool(woken)

    def _sleep(self, longest_s: float, hears_network: bool) -> bool:
        """Return False on timeout. select has sub-millisecond timeouts, but cannot watch high descriptors."""
        if not hears_network and self.read_fd < _SELECT_FILES:
            found = select.select([self.read_fd], [], [], longest_s)[0]
        else:
            found = [file for file, _ in self._epoll.poll(longest_s, _MAX_EVENTS)]
        if self.read_fd in found:
            os.read(self.read_fd, 1 << 16)
        return bool(found)

    def close(self) -> None:
        """Close the pipe."""
        self._is_waiting = False
        self._epoll.close()
        os.close(self.read_fd)
        os.close(self.write_fd)


class PeerWakeups:
    """The wakeup pipes of the other ranks of this host, opened through /proc like their shared memory.

    Args:
        pipes: by rank, its process id and the write descriptor of its pipe in that process.
    """

    def __init__(self, pipes: Mapping[int, tuple[int, int]]) -> None:
        self.ranks = frozenset(pipes)
        self._write_fds = {
            rank: os.open(f"/proc/{process}/fd/{write_fd}", os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
            for rank, (process, write_fd) in pipes.items()
        }

    def notify(self, rank: int) -> None:
        """Wake a rank; do nothing if it is on another host or has exited."""
        if rank in self._write_fds:
            _notify(self._write_fds[rank])

    def close(self) -> None:
        """Close all pipes."""
        for write_fd in self._write_fds.values():
            os.close(write_fd)
        self._write_fds.clear()


def _notify(write_fd: int) -> None:
    with contextlib.suppress(BlockingIOError, BrokenPipeError):  # the pipe is full, or its reader has exited
        os.write(write_fd, b"!")
