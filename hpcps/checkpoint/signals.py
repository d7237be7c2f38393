"""Signals that ask a job to save a checkpoint and exit. They are recorded here, and acted on between two steps."""

from __future__ import annotations

import atexit
import ctypes
import functools
import os
import signal
import threading
from collections.abc import Callable
from multiprocessing.sharedctypes import RawValue
from types import FrameType
from typing import Any

__all__ = ["IgnoreFirstTerm", "Interrupts", "interrupts"]

_SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT)


class Interrupts:
    """The signal handlers of this process. A second Ctrl-C, and SIGTERM in a child process, get the previous handler.

    The other signals may arrive several times at once: both Slurm and srun send SIGTERM to a job's ranks.

    Attributes:
        name: name of the received signal; empty: none.
    """

    def __init__(self) -> None:
        self.name = ""
        self._process = os.getpid()
        self._records = True
        self._previous: dict[int, signal._HANDLER] = {}

    def install(self) -> None:
        """Install the handlers, except for signals that the script or its caller handles or ignores."""
        if threading.current_thread() is not threading.main_thread() or self._previous:
            return
        usual = {signal.SIGINT: signal.default_int_handler}
        for number in _SIGNALS:
            if signal.getsignal(number) == usual.get(number, signal.SIG_DFL):
                self._previous[number] = signal.signal(number, self._handle)

    def discard(self) -> None:
        """Discard signals from now on: the job is ending for another reason, and its launcher will send some."""
        self.name = ""
        self._records = False

    def restore(self) -> None:
        """Restore the previous handlers and re-raise a pending signal, because no further step will act on it."""
        if threading.current_thread() is threading.main_thread():
            for number, handler in self._previous.items():
                signal.signal(number, handler)
            self._previous.clear()
            name = self.name
            self.name = ""
            if name:
                os.kill(os.getpid(), signal.Signals[name])

    def ignore(self) -> None:
        """Ignore the signals, because the process is about to exit cleanly."""
        for number in self._previous:
            signal.signal(number, signal.SIG_IGN)

    def _handle(self, number: int, _frame: FrameType | None) -> None:
        is_child = os.getpid() != self._process
        if is_child and number != signal.SIGTERM:
            return  # sent to the whole process group; the rank stops its DataLoader workers itself
        if is_child or number == signal.SIGINT:
            signal.signal(number, self._previous[number])
        if is_child:
            os.kill(os.getpid(), number)
        else:
            self.name = signal.Signals(number).name if self._records else ""


interrupts = Interrupts()
"""The instance for this process."""


@functools.cache
def _rank_exits() -> Any:
    """Return a shared flag that is set before this process terminates and joins its children at exit."""
    exits = RawValue(ctypes.c_bool)
    atexit.register(setattr, exits, "value", True)  # registered after the handler of multiprocessing, so it runs first
    return exits


class IgnoreFirstTerm:
    """A ``worker_init_fn`` that ignores the first SIGTERM, and then calls the script's own ``init``.

    The rank got that signal too, and needs batches until the checkpoint is taken. A SIGTERM from the exiting rank
    itself always ends the DataLoader worker.
    """

    def __init__(self, init: Callable[[int], None] | None) -> None:
        self._init = init
        self._rank_exits = _rank_exits()

    def __call__(self, worker_id: int) -> None:
        signal.signal(signal.SIGTERM, self._on_term)
        if self._init is not None:
            self._init(worker_id)

    def _on_term(self, *_: object) -> None:
        if self._rank_exits.value:
            os._exit(0)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
