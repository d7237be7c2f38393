"""Reports signals that would kill this process, because the launcher would then kill the ranks that still save.

A Python handler would not do: it cannot run while the script waits in a collective, and frameworks chain to the handler
that they find. ``faulthandler`` writes to a pipe from C, and ``signal.getsignal`` does not see it. A handler that the
script installs replaces it.
"""

from __future__ import annotations

import faulthandler
import os
import signal
import threading
from collections.abc import Callable, Iterable

__all__ = ["SignalGuard"]


class SignalGuard:
    """Calls ``report`` from a background thread for those of some signals that have their default handler."""

    def __init__(self, numbers: Iterable[int], report: Callable[[int], None]) -> None:
        self._report = report
        self._pipes: dict[int, int] = {}
        """The writing end, by signal."""
        self._forking = threading.local()
        for number in filter(_is_default, numbers):
            source, self._pipes[number] = os.pipe()
            faulthandler.register(number, self._pipes[number], all_threads=False)
            threading.Thread(target=self._read, args=[source, number], name="hpcps-signal", daemon=True).start()
        # A child may be terminated before its first instruction, and must die of that.
        os.register_at_fork(before=self._block, after_in_parent=self._unblock, after_in_child=self._leave_child)

    def release(self) -> None:
        """Let the signals kill this process again. Any thread."""
        for number in filter(_is_default, list(self._pipes)):  # unregistering would remove the script's handler too
            if (pipe := self._pipes.pop(number, None)) is not None:
                faulthandler.unregister(number)
                os.close(pipe)

    def _read(self, source: int, number: int) -> None:
        while os.read(source, 1 << 16):
            self._report(number)
        os.close(source)

    def _block(self) -> None:
        numbers = set(self._pipes)
        self._forking.blocked = numbers - signal.pthread_sigmask(signal.SIG_BLOCK, numbers)

    def _unblock(self) -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, self._forking.blocked)

    def _leave_child(self) -> None:
        self.release()
        self._unblock()


def _is_default(number: int) -> bool:
    return signal.getsignal(number) in (signal.SIG_DFL, signal.default_int_handler)
