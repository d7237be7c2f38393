"""Forwards the signals of ``hpcps launch`` to the launcher that it has started."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from collections.abc import Iterable
from types import FrameType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from hpcps.launch.signal_relay import JobConnection

__all__ = ["ABORT_S", "TERMINATING", "SignalForwarder", "set_mask"]

ABORT_S = 5.0
"""Time in which a job ends by itself: after the grace period, or after its launcher was terminated."""
TERMINATING = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
_SIGNALS = (*TERMINATING, signal.SIGUSR1, signal.SIGUSR2)


class SignalForwarder:
    """Blocks signals until the child exists, and then forwards them. Ignored signals (nohup) stay ignored.

    Args:
        saves: the job checkpoints and exits on SIGUSR1, which every launcher forwards to its ranks. The first
            terminating signal is therefore forwarded as SIGUSR1.
        connection: takes the first terminating signal to the scripts. The child is then terminated only at the
            ``deadline``, after the grace period, or by a further Ctrl-C.
    """

    def __init__(self, *, saves: bool, connection: JobConnection | None) -> None:
        from hpcps.launch.signal_relay import GRACE_S

        self.received: list[int] = []
        """The signals that end the job. A script may handle the others and continue."""
        self.deadline: threading.Timer | None = None
        self.has_own_group = saves or connection is not None
        self._limit_s = GRACE_S + ABORT_S
        self._saves = saves
        self._connection = connection
        self._child: subprocess.Popen[bytes] | None = None
        self._waiting: list[int] = []
        self._handlers = {each: signal.getsignal(each) for each in _SIGNALS if signal.getsignal(each) != signal.SIG_IGN}
        self._mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)

    def install(self) -> None:
        """Replace the signal handlers of this process."""
        for number in self._handlers:
            signal.signal(number, self._on_signal)

    def prepare_child(self) -> None:
        """Run in the child, between fork and exec."""
        for number in self._handlers:
            signal.signal(number, signal.SIG_DFL)
        if self.has_own_group:
            os.setpgid(0, 0)  # so that Ctrl-C reaches only the parent
        set_mask(self._mask)

    def forward_to(self, child: subprocess.Popen[bytes]) -> None:
        """Forward the signals that have arrived, and all later ones."""
        self._child = child
        self._forward()
        set_mask(self._mask)

    def close(self) -> None:
        """Restore the handlers and the mask."""
        if self.deadline is not None:
            self.deadline.cancel()
        for number, handler in self._handlers.items():
            signal.signal(number, handler)
        set_mask(self._mask)

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        if number in TERMINATING or (self._saves and number == signal.SIGUSR1):
            self.received.append(number)
        self._waiting.append(number)
        if len(self._waiting) == 1:  # else this handler has interrupted another, which forwards both signals
            self._forward()

    def _forward(self) -> None:
        while self._child is not None and self._waiting:
            self._send(self._child, self._waiting[0])
            del self._waiting[0]

    def _send(self, child: subprocess.Popen[bytes], number: int) -> None:
        if self._saves and len(self.received) == 1 and number in TERMINATING:
            os.write(2, f"hpcps launch: {signal.Signals(number).name}: requesting a checkpoint\n".encode())
            child.send_signal(signal.SIGUSR1)
        elif number in TERMINATING and self.deadline is not None:
            # Slurm, shells and timeout(1) repeat their signals; only a user's repetition means "now".
            if number == signal.SIGINT and _terminal_interrupts():
                child.send_signal(number)
        elif number in TERMINATING and self._connection is not None and self._connection.send(number):
            self.deadline = threading.Timer(self._limit_s, child.terminate)
            self.deadline.start()
        elif number != signal.SIGINT or self.has_own_group or not _terminal_interrupts():
            child.send_signal(number)


def set_mask(mask: Iterable[int]) -> None:
    """Set the signals that this thread blocks."""
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _terminal_interrupts() -> bool:
    """True if this process is in the terminal's foreground group, all of which Ctrl-C reaches."""
    try:
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        return False
