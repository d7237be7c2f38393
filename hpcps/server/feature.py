"""How a feature plugs into a server: it registers message handlers, and `ServerLoop` calls its lifecycle methods.

`hpcps.runtime.features` lists the features.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias, TypeVar

from hpcps.comm.channel import BulkMessage, Channel
from hpcps.coordinator.service import CoordinatorService
from hpcps.core.config import RunConfig
from hpcps.core.layout import Roles
from hpcps.core.pacing import Device
from hpcps.protocol.control_base import ControlMessage
from hpcps.protocol.messages import BulkKind
from hpcps.server.parts import ServerParts

__all__ = ["BulkHandler", "Feature", "Handlers", "ServerContext"]

_Message = TypeVar("_Message", bound=ControlMessage)

BulkHandler: TypeAlias = Callable[[bytes, BulkMessage], None]
"""Takes the head of a bulk message without its kind byte, and the message, which it must release."""


class Handlers:
    """The message handlers of one server. A later registration replaces an earlier one.

    Attributes:
        control: the handlers, by type of control message.
        bulk: the handlers, by kind of bulk message.
    """

    def __init__(self) -> None:
        self.control: dict[type[ControlMessage], Callable[[Any], None]] = {}
        self.bulk: dict[BulkKind, BulkHandler] = {}

    def on_control(self, kind: type[_Message], handler: Callable[[_Message], None]) -> None:
        """Register the handler of a type of control message."""
        self.control[kind] = handler

    def on_bulk(self, kind: BulkKind, handler: BulkHandler) -> None:
        """Register the handler of a kind of bulk message."""
        self.bulk[kind] = handler


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerContext:
    """What a server offers its features.

    Args:
        channel: the server's channel.
        config: the run's settings.
        roles: the ranks of servers and workers.
        index: index of this server.
        hosts: host of each server.
        emulated: sets the pace of this server's work; None for the real device.
        clock: monotonic time in seconds.
        handlers: where features register their handlers.
        coordinator: the job's coordinator; None on all but the first server.
        send_to_coordinator: sends a message to the first server; on that server, handles it at once.
    """

    channel: Channel
    config: RunConfig
    roles: Roles
    index: int
    hosts: Sequence[str]
    emulated: Device | None
    clock: Callable[[], float]
    handlers: Handlers
    coordinator: CoordinatorService | None
    send_to_coordinator: Callable[[ControlMessage], None]


class Feature:
    """A part of a server besides the dense push path. Subclasses override the methods that they need."""

    @property
    def busy(self) -> bool:
        """True while background work is running that the server must finish before it exits."""
        return False

    @property
    def state_dir(self) -> str:
        """The directory in which the feature keeps state for a later attempt; empty: there is none."""
        return ""

    def open(self, parts: ServerParts) -> None:
        """The shard layout is known. Called again, before training, for each further optimizer of the script."""

    def poll(self) -> None:
        """Advance background work; called at the end of every turn."""

    def before_sleep(self) -> float:
        """Called between two turns of a dedicated server. Returns the longest allowed sleep in seconds."""
        return math.inf

    def stop(self) -> None:
        """Finish background work."""

    def release(self) -> None:
        """Release what other jobs may wait for. Also called after an error, and possibly more than once."""

    def close(self) -> None:
        """Free the remaining resources after a normal end."""
