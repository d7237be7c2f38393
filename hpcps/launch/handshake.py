"""Opens the TCP connections that hpcps has besides MPI: the failure detector, the signal relay and the exit watch.

    listener ──▶ client    a greeting that depends on the token, because another host may have the same address
    client ──▶ listener    one line: the token, then the words by which the client identifies itself

The client speaks last, so a listener never counts a client that has given up waiting for it.
"""

from __future__ import annotations

import hashlib
import secrets
import socket

from hpcps.launch.sockets import host_addresses

__all__ = ["CONNECT_S", "HANDSHAKE_S", "MAX_LINE_BYTES", "Listener", "connect", "greeting_of"]

CONNECT_S = 3.0
HANDSHAKE_S = 30.0
"""A listener greets all ranks from one thread, on a host that may be busy with their imports."""
MAX_LINE_BYTES = 1024
_KEEPALIVE_S = 60
"""Keeps firewalls from forgetting a connection that is idle for as long as the job trains."""


class Listener:
    """A listening ``socket``, on loopback only if ``is_local``. Its owner sends the ``greeting`` to each client."""

    def __init__(self, *, is_local: bool, backlog: int | None = None) -> None:
        self.socket = socket.create_server(("127.0.0.1" if is_local else "", 0), backlog=backlog)
        self._token = secrets.token_hex(16)
        self.greeting = greeting_of(self._token)
        hosts = ["127.0.0.1"] if is_local else host_addresses()
        self.address = ",".join([self._token, str(self.socket.getsockname()[1]), *hosts])

    def identify(self, line: bytes) -> list[str]:
        """Return the identity in a client's first line. Raises `ValueError` if the line lacks the token."""
        token, *identity = line.split()
        if not secrets.compare_digest(token, self._token.encode()):
            raise ValueError("wrong token")
        return [word.decode() for word in identity]


def greeting_of(token: str) -> bytes:
    """Return the greeting of the listener with this token. It does not reveal the token."""
    return f"hpcps {hashlib.sha256(token.encode()).hexdigest()[:16]}\n".encode()


def connect(address: str, *identity: object) -> socket.socket:
    """Return a blocking connection to the `Listener` with this address. Raises `OSError` if it is unreachable."""
    token, port, *hosts = address.split(",")
    greeting = greeting_of(token)
    problem = OSError("none of its addresses leads to it")
    for host in hosts:
        try:
            with socket.create_connection((host, int(port)), CONNECT_S) as connection:
                connection.settimeout(HANDSHAKE_S)
                if connection.recv(len(greeting), socket.MSG_WAITALL) == greeting:
                    connection.settimeout(None)
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    connection.sendall(" ".join([token, *map(str, identity)]).encode() + b"\n")
                    return connection.dup()
        except OSError as error:
            problem = error
    raise problem
