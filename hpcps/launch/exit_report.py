"""A rank's side of the exit watch: tells ``hpcps launch`` whether its script still runs. See ``exit_watch.py``."""

from __future__ import annotations

import contextlib
import enum
import logging
import os
import select
import socket
import threading
from collections.abc import Callable

from hpcps.launch.handshake import CONNECT_S, connect

__all__ = ["EXIT_WATCH_VARIABLE", "GIVE_UP", "ExitReport", "Stage"]

logger = logging.getLogger(__name__)

EXIT_WATCH_VARIABLE = "HPCPS_EXIT_WATCH"
GIVE_UP = b"!"
"""Tells a rank to stop waiting for the job to close."""

_POLL_MS = 500
"""How soon a server reports that it has begun or finished a checkpoint."""


class Stage(enum.Enum):
    """What a rank is doing."""

    RUNNING = "running"
    """Its script, which includes the script's non-daemon threads and exit handlers."""
    SERVING = "serving"
    SAVING = "saving"
    """A server writes a checkpoint."""
    CLOSING = "closing"
    """It waits for all ranks to close the job, and then returns to its script."""
    ENDED = "ended"
    """Its script has ended, so only hpcps, Python and MPI have work left."""
    ABORTING = "aborting"
    """It has asked the launcher to end all ranks."""


class ExitReport:
    """Does nothing until `connect` is called. Any thread may call the methods.

    Attributes:
        is_watched: ``hpcps launch`` has started this rank.
        has_given_up: the job could not be closed, so this rank must not finalize MPI.
    """

    def __init__(self) -> None:
        self.is_watched = False
        self.has_given_up = False
        self._stage = Stage.RUNNING
        self._code = 0
        self._is_saving: Callable[[], bool] = lambda: False
        self._give_up: Callable[[], None] = lambda: None
        self._sent = b""
        self._lock = threading.RLock()
        self._descriptor = -1
        """A plain descriptor stays open through Python's shutdown, so its end shows that the process has exited."""
        self._is_settled = threading.Event()

    def connect(self, address: str, *, rank: int) -> None:
        """Connect in the background to the `ExitWatch` at an address; empty: there is none."""
        if address:
            self.is_watched = True
            os.register_at_fork(after_in_child=self._leave_child)
            threading.Thread(target=self._follow, args=[address, rank], name="hpcps-exit", daemon=True).start()

    def run(self) -> None:
        """Report that this rank is back in its script."""
        self._enter(Stage.RUNNING)

    def serve(self, is_saving: Callable[[], bool]) -> None:
        """Report that this rank is a server."""
        self._is_saving = is_saving
        self._enter(Stage.SERVING)

    def close(self, give_up: Callable[[], None]) -> None:
        """Report the wait for the job to close, which ``give_up`` interrupts."""
        self._give_up = give_up
        self._enter(Stage.CLOSING)

    def end(self, code: int, *, aborts: bool = False) -> None:
        """Report the script's end, or the whole job's."""
        if self.is_watched and not aborts:
            self._is_settled.wait(CONNECT_S)  # a short script ends before the connection is made
        with self._lock:
            self._code = code
            self._stage = Stage.ABORTING if aborts else Stage.ENDED
            self._send()

    def _enter(self, stage: Stage) -> None:
        with self._lock:
            if stage is not Stage.SERVING:
                self._is_saving = lambda: False  # it would keep the server's memory
            if self._stage not in (Stage.ENDED, Stage.ABORTING):
                self._stage = stage
                self._send()

    def _send(self) -> None:
        with self._lock, contextlib.suppress(OSError):
            stage = Stage.SAVING if self._stage is Stage.SERVING and self._is_saving() else self._stage
            line = f"{stage.value} {self._code}\n".encode()
            if self._descriptor >= 0 and line != self._sent:
                self._sent = line
                os.write(self._descriptor, line)

    def _follow(self, address: str, rank: int) -> None:
        try:
            connection = connect(address, rank, socket.gethostname())
        except OSError:
            logger.warning("hpcps launch is unreachable over TCP, so it cannot end a job that stalls at its exit")
            self._is_settled.set()
            return
        connection.setblocking(False)
        self._descriptor = connection.detach()
        self._send()
        self._is_settled.set()
        poll = select.poll()
        poll.register(self._descriptor, select.POLLIN)
        with contextlib.suppress(OSError):
            while True:
                if not poll.poll(_POLL_MS):
                    self._send()
                elif os.read(self._descriptor, 1) == GIVE_UP:
                    self._give_up()
                else:
                    return

    def _leave_child(self) -> None:
        """A forked child is no rank."""
        self.is_watched = False
        self._lock = threading.RLock()
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
