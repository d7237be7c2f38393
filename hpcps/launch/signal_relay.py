"""Carries a terminating signal from ``hpcps launch`` to the job's first server, past the launcher.

On such a signal mpirun and srun kill the ranks within about a second, which leaves a script no time to save. The only
signal that every launcher forwards is SIGUSR1, which scripts use for other purposes.

The first server uses the same connection to report the job's layout, its first step, and its normal end.
"""

from __future__ import annotations

import contextlib
import logging
import secrets
import signal
import socket
import threading
from collections.abc import Callable

from hpcps.launch.layout import Layout
from hpcps.launch.sockets import host_addresses

__all__ = ["ADDRESS_VARIABLE", "GRACE_S", "JobConnection", "SignalReceiver"]

logger = logging.getLogger(__name__)

GRACE_S = 30.0
"""Time that scripts get to end after a signal; torchrun's default."""
ADDRESS_VARIABLE = "HPCPS_SIGNAL_RELAY"

_CONNECT_S = 3.0
_HELLO = b"hpcps launch\n"
_TRAINED = b"trained\n"
_SIGNALS = b"signals\n"
_TIMEOUT = b"timeout "
_CLOSED = b"closed\n"
_KEEPALIVE_S = 60
"""Keeps firewalls from forgetting the connection, which is idle for as long as the job trains."""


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
        self._listener = socket.create_server(("127.0.0.1" if is_local else "", 0))
        self._token = secrets.token_hex(16)
        self._connection: socket.socket | None = None
        hosts = ["127.0.0.1"] if is_local else host_addresses()
        self.address = ",".join([self._token, str(self._listener.getsockname()[1]), *hosts])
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
        with contextlib.suppress(OSError), self._listener:
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes the thread
        if self._connection is not None:
            with contextlib.suppress(OSError):
                self._connection.shutdown(socket.SHUT_RD)
            self._thread.join(_CONNECT_S)

    def _serve(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                with self._listener.accept()[0] as connection, contextlib.suppress(OSError):
                    connection.settimeout(_CONNECT_S)
                    connection.sendall(_HELLO)
                    if secrets.compare_digest(connection.recv(len(self._token)), self._token.encode()):
                        connection.settimeout(None)
                        self._connection = connection
                        self._read_reports(connection)

    def _read_reports(self, connection: socket.socket) -> None:
        self._takes_signals = False
        with connection.makefile("rb") as lines:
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
        self._greeting = signals + _TIMEOUT + f"{timeout_s}\n{layout.encode()}\n".encode()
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
        token, port, *hosts = address.split(",")
        for host in hosts:
            with contextlib.suppress(OSError), socket.create_connection((host, int(port)), _CONNECT_S) as connection:
                if connection.recv(len(_HELLO)) != _HELLO:  # another host has the same address
                    continue
                connection.settimeout(None)
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)
                with self._lock:
                    if self._is_closed:
                        return
                    connection.sendall(token.encode() + self._greeting + _TRAINED * self._has_trained)
                    self._connection = connection
                while not self._is_closed and (received := connection.recv(1)):
                    if report is not None:
                        report(received[0])
                return
        logger.info("hpcps launch is unreachable over TCP, so it cannot pass on signals or see the job's steps")
