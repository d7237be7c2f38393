"""Carries a terminating signal from ``hpcps launch`` to the job's first server, past the launcher.

On such a signal mpirun and srun kill the ranks within about a second, which leaves a script no time to save. The only
signal that every launcher forwards is SIGUSR1, which scripts use for other purposes.

The first server uses the same connection to report the job's layout, its first step, and its normal end.
"""

from __future__ import annotations

import contextlib
import logging
import signal
import socket
import threading
from collections.abc import Callable, Iterable

from hpcps.launch.handshake import CONNECT_S, MAX_LINE_BYTES, Listener, connect
from hpcps.launch.layout import Layout

__all__ = ["ADDRESS_VARIABLE", "GRACE_S", "JobConnection", "SignalReceiver"]

logger = logging.getLogger(__name__)

GRACE_S = 30.0
"""Time that scripts get to end after a signal; torchrun's default."""
ADDRESS_VARIABLE = "HPCPS_SIGNAL_RELAY"

_TRAINED = b"trained\n"
_SIGNALS = b"signals\n"
_TIMEOUT = b"timeout "
_CLOSED = b"closed\n"


class JobConnection:
    """The end in ``hpcps launch``. It listens on loopback only if the job ``is_local``.

    Attributes:
        address: the value of `ADDRESS_VARIABLE` for the ranks.
        layout: that of the script's first job; None until it is reported.
        has_trained: a worker has completed a step.
        timeout_s: the job's heartbeat timeout, which its script may have set; 0 until it is reported.
        is_open: a job has reported its start, but not its normal end.
    """

    def __init__(self, *, is_local: bool) -> None:
        self._listener = Listener(is_local=is_local)
        self._connection: socket.socket | None = None
        self.address = self._listener.address
        self.layout: Layout | None = None
        self.has_trained = False
        self.timeout_s = 0.0
        self.is_open = False
        self._takes_signals = False
        self._thread = threading.Thread(target=self._serve, name="hpcps-relay", daemon=True)

    def start(self) -> None:
        """Accept the first server of each job that the script runs, in a background thread."""
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # they are for the main thread
        self._thread.start()
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def send(self, number: int) -> bool:
        """Send a signal; return False if no job is connected that passes it on."""
        connection = self._connection if self._takes_signals else None
        with contextlib.suppress(OSError):
            return connection is not None and connection.send(bytes([number])) == 1
        return False

    def close(self) -> None:
        """Stop listening, and read the reports that have arrived."""
        with contextlib.suppress(OSError), self._listener.socket as listening:
            listening.shutdown(socket.SHUT_RDWR)  # wakes the thread
        if self._connection is not None:
            with contextlib.suppress(OSError):
                self._connection.shutdown(socket.SHUT_RD)
            self._thread.join(CONNECT_S)

    def _serve(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection = self._listener.socket.accept()[0]
                with connection, connection.makefile("rb") as lines, contextlib.suppress(OSError, ValueError):
                    connection.settimeout(CONNECT_S)
                    connection.sendall(self._listener.greeting)
                    self._listener.identify(lines.readline(MAX_LINE_BYTES))
                    connection.settimeout(None)
                    self._connection = connection
                    self._read_reports(lines)

    def _read_reports(self, lines: Iterable[bytes]) -> None:
        self._takes_signals = False
        for line in lines:
            if line == _TRAINED:
                self.has_trained = True
            elif line == _SIGNALS:
                self._takes_signals = True
            elif line.startswith(_TIMEOUT):
                self.timeout_s = float(line.removeprefix(_TIMEOUT))
            elif line == _CLOSED:
                self.is_open = False
            elif line.endswith(b"\n"):
                self.layout = self.layout or Layout.decode(line)
                self.is_open = True


class SignalReceiver:
    """The end in the first server. It connects from a background thread.

    Args:
        address: that of the `JobConnection`; empty: there is none.
        report: called with each signal; None if the job has its own response to signals.
        layout: the job's.
        timeout_s: its heartbeat timeout.
    """

    def __init__(self, address: str, report: Callable[[int], None] | None, *, layout: Layout, timeout_s: float) -> None:
        signals = b"" if report is None else _SIGNALS
        self._first_reports = signals + _TIMEOUT + f"{timeout_s}\n{layout.encode()}\n".encode()
        self._has_trained = False
        self._lock = threading.Lock()
        self._connection: socket.socket | None = None
        self._is_closed = False
        if address:
            threading.Thread(target=self._follow, args=[address, report], name="hpcps-relay", daemon=True).start()

    def report_trained(self) -> None:
        """Tell ``hpcps launch`` that a worker has completed a step. Any thread."""
        with self._lock, contextlib.suppress(OSError):
            self._has_trained = True
            if self._connection is not None:
                self._connection.sendall(_TRAINED)

    def close(self) -> None:
        """Report the job's normal end and disconnect, so that signals go to the launcher again."""
        with self._lock, contextlib.suppress(OSError):
            self._is_closed = True
            if self._connection is not None:
                self._connection.sendall(_CLOSED)
                self._connection.shutdown(socket.SHUT_RDWR)

    def _follow(self, address: str, report: Callable[[int], None] | None) -> None:
        with contextlib.suppress(OSError), connect(address) as connection:
            with self._lock:
                if self._is_closed:
                    return
                connection.sendall(self._first_reports + _TRAINED * self._has_trained)
                self._connection = connection
            while not self._is_closed and (received := connection.recv(1)):
                if report is not None:
                    report(received[0])
            return
        logger.info("hpcps launch is unreachable over TCP, so it cannot pass on signals or see the job's steps")
