"""Signals that ask a job to save itself and end: noted here, acted on between two steps."""

from __future__ import annotations

import os
import signal
import threading
from types import FrameType

__all__ = ["Interrupts", "interrupts"]

_SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT)


class Interrupts:
    """Those of this process. A second Ctrl-C does what it did before, and so does TERM in a child.

    Others may come several times at once: Slurm sends TERM to a job's ranks, and so does srun.

    Attributes:
        name: of the signal that came; empty: none.
    """

    def __init__(self) -> None:
        self.name = ""
        self._process = os.getpid()
        self._counts = True
        self._before: dict[int, signal._HANDLER] = {}

    def watch(self) -> None:
        """Take signals from now on, but for those that the script or its caller handles or ignores."""
        if threading.current_thread() is not threading.main_thread() or self._before:
            return
        usual = {signal.SIGINT: signal.default_int_handler}
        for number in _SIGNALS:
            if signal.getsignal(number) == usual.get(number, signal.SIG_DFL):
                self._before[number] = signal.signal(number, self._take)

    def forget(self) -> None:
        """The job ends for another reason: its launcher's signals say nothing new."""
        self.name, self._counts = "", False

    def leave(self) -> None:
        """Nothing here will come to a next step: signals do again what they did before."""
        if threading.current_thread() is threading.main_thread():
            for number, handler in self._before.items():
                signal.signal(number, handler)
            self._before.clear()
            name, self.name = self.name, ""
            if name:
                os.kill(os.getpid(), signal.Signals[name])

    def ignore(self) -> None:
        """The process is about to end well: let nothing disturb that."""
        for number in self._before:
            signal.signal(number, signal.SIG_IGN)

    def _take(self, number: int, _frame: FrameType | None) -> None:
        is_child = os.getpid() != self._process
        if is_child and number != signal.SIGTERM:
            return  # it came to the whole group of the rank, which ends its loading processes itself
        if is_child or number == signal.SIGINT:
            signal.signal(number, self._before[number])
        if is_child:
            os.kill(os.getpid(), number)
        else:
            self.name = signal.Signals(number).name if self._counts else ""


interrupts = Interrupts()
"""Of this process."""
