"""The messages between a job's supervisor and its ranks, and the TCP connection that carries them.

MPI does not report a rank that dies or hangs. But the kernel closes the sockets of a dead process, and a lost host
stops responding to keepalives.

    supervisor ──▶ rank    a greeting that depends on the token, because another host may have the same address
    rank ──▶ supervisor    the token, and from then on messages: a length of four bytes, and MessagePack

The rank speaks last, so the supervisor never counts one that has given up waiting for it.
"""

from __future__ import annotations

import contextlib
import enum
import hashlib
import secrets
import socket
from typing import Literal

import msgspec

from hpcps.policy.hang_detection import Position

__all__ = [
    "ADDRESS_VARIABLE",
    "CONNECT_S",
    "FAILED",
    "GRACE_S",
    "HANDSHAKE_S",
    "LAUNCHER_S",
    "LOST",
    "Abort",
    "Connection",
    "GiveUp",
    "JobStart",
    "Message",
    "Poll",
    "ScriptEnded",
    "Stage",
    "Status",
    "Stop",
    "connect",
    "greeting_of",
]

ADDRESS_VARIABLE = "HPCPS_SUPERVISOR"
"""From ``hpcps launch`` to its ranks: the token, the port and the host's addresses, separated by commas."""
FAILED = 1
LOST = 137
"""Exit code after a loss, if the launcher reports none of its own; that of SIGKILL."""
GRACE_S = 30.0
"""Time that scripts get to end after a signal; torchrun's default."""
LAUNCHER_S = 3.0
"""A launcher that ends the job itself does so within this time, with a more informative exit code than ours."""
CONNECT_S = 3.0
HANDSHAKE_S = 30.0
"""The supervisor greets all ranks from one thread, on a host that may be busy with their imports."""
MAX_MESSAGE_BYTES = 1 << 20


class Stage(enum.Enum):
    """What a rank is doing, in the words of messages. The likeliest causes of a stall at the end come first."""

    SERVING = "still serving"
    RUNNING = "still running the script"
    """That includes the script's non-daemon threads and exit handlers."""
    SAVING = "still writing a checkpoint"
    KILLED = "waiting to be killed"
    """The script has no handler for the signal that stops the job, so it needs no more time."""
    ABORTING = "in MPI_Abort"
    CLOSING = "closing the job"
    """It waits for all ranks to close the job, and then returns to its script."""
    ENDED = "closing the job, in Python's shutdown or in MPI_Finalize"
    """Its script has ended."""


class Status(msgspec.Struct, tag=True, frozen=True, omit_defaults=True):
    """A rank's state, which it sends after each change, and with its ``position`` in response to a `Poll`.

    Attributes:
        role: empty while the rank is in no job.
        code: the exit code of its script, or of its abort.
        refusal: why it refuses to go on; ``hpcps launch`` prints that once for all ranks.
    """

    rank: int = 0
    host: str = ""
    stage: Stage = Stage.RUNNING
    code: int = 0
    refusal: str = ""
    role: Literal["", "server", "worker"] = ""
    num_steps: int = 0
    checkpoint_dir: bytes = b""
    position: Position | None = None

    @property
    def name(self) -> str:
        """The rank in messages."""
        return f"{self.role} rank {self.rank} on {self.host}".lstrip()


class JobStart(msgspec.Struct, tag=True, frozen=True):
    """From the first server: the host of each worker and server, and the settings, which the script may have chosen."""

    workers: tuple[str, ...]
    servers: tuple[str, ...]
    deadline_s: float
    heartbeat_timeout_s: float
    saves: bool = False
    has_replicas: bool = False


class Stop(msgspec.Struct, tag=True, frozen=True):
    """Both ways: the scripts get the signal ``number``, and the job ends with the exit code ``code``."""

    number: int
    code: int
    reason: str


class Poll(msgspec.Struct, tag=True, frozen=True):
    """Asks for the next position. Only one is under way, so no buffer fills while either side is suspended."""


class ScriptEnded(msgspec.Struct, tag=True, frozen=True):
    """To the ranks: the first script has ended while its job is open."""

    rank: int
    num_steps: int


class GiveUp(msgspec.Struct, tag=True, frozen=True):
    """To a rank: stop waiting for the job to close."""


class Abort(msgspec.Struct, tag=True, frozen=True):
    """To the ranks: ``rank`` aborts the job after ``delay_s``, and the others end themselves if that fails."""

    code: int
    rank: int
    delay_s: float


Message = Status | JobStart | Stop | Poll | ScriptEnded | GiveUp | Abort
_DECODER = msgspec.msgpack.Decoder(Message)


class Connection:
    """One end of a connection.

    Attributes:
        token: what the other end must still send before its first message.
    """

    def __init__(self, connected: socket.socket, *, token: bytes = b"") -> None:
        self.socket = connected
        self.token = token
        self._unread = b""
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)

    def limit_silence(self, timeout_s: float) -> None:
        """Let the kernel close the connection if the other host is silent, whether data is under way or not."""
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(min(1000 * timeout_s, 2**31 - 1)))

    def send(self, message: Message) -> None:
        """Send a message, unless the connection has ended, which `receive` reports."""
        data = msgspec.msgpack.encode(message)
        with contextlib.suppress(OSError):
            self.socket.sendall(len(data).to_bytes(4, "big") + data)

    def receive(self) -> list[Message]:
        """Read once, and return the messages that are complete.

        Raises:
            ConnectionError: the other process has ended, or has sent a wrong token or no valid message.
            OSError: any other means that its host is silent.
        """
        if not (data := self.socket.recv(1 << 16)):
            raise ConnectionResetError("the connection has ended")
        self._unread += data
        if len(self._unread) < len(self.token):
            return []
        if not secrets.compare_digest(self._unread[: len(self.token)], self.token):
            raise ConnectionRefusedError("wrong token")
        self._unread = self._unread[len(self.token) :]
        self.token = b""
        messages = []
        while len(self._unread) >= (end := 4 + self._next_size()):
            try:
                messages.append(_DECODER.decode(self._unread[4:end]))
            except (msgspec.DecodeError, UnicodeDecodeError) as error:
                raise ConnectionAbortedError(str(error)) from error
            self._unread = self._unread[end:]
        return messages

    def _next_size(self) -> int:
        size = int.from_bytes(self._unread[:4], "big")
        if size > MAX_MESSAGE_BYTES:
            raise ConnectionAbortedError(f"a message of {size} bytes")
        return size


def greeting_of(token: str) -> bytes:
    """Return the greeting of the supervisor with this token. It does not reveal the token."""
    return f"hpcps {hashlib.sha256(token.encode()).hexdigest()[:16]}\n".encode()


def connect(address: str) -> Connection:
    """Return a blocking connection to the supervisor with this address. Raises `OSError` if it is unreachable."""
    token, port, *hosts = address.split(",")
    greeting = greeting_of(token)
    problem = OSError("none of its addresses leads to it")
    for host in hosts:
        try:
            with socket.create_connection((host, int(port)), CONNECT_S) as connected:
                connected.settimeout(HANDSHAKE_S)
                if connected.recv(len(greeting), socket.MSG_WAITALL) == greeting:
                    connected.settimeout(None)
                    connected.sendall(token.encode())
                    return Connection(connected.dup())
        except OSError as error:
            problem = error
    raise problem
