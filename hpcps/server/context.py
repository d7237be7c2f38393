"""What the parts of a server have in common."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

from hpcps.comm.channel import Channel
from hpcps.coordinator.service import CoordinatorService
from hpcps.core.config import RunConfig
from hpcps.core.layout import Roles
from hpcps.core.pacing import Device
from hpcps.protocol.control_base import ControlMessage
from hpcps.protocol.messages import BulkKind

__all__ = ["Handlers", "ServerContext"]

_Message = TypeVar("_Message", bound=ControlMessage)


class Handlers(dict[object, Callable[..., None]]):
    """The message handlers of one server. A later registration replaces an earlier one."""

    def on_control(self, kind: type[_Message], handler: Callable[[_Message], None]) -> None:
        """Register the handler of a type of control message."""
        self[kind] = handler

    def on_bulk(self, kind: BulkKind, handler: Callable[[bytes, Any], None]) -> None:
        """Register a handler that takes the head without its kind byte, and the message, which it must release."""
        self[kind] = handler


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerContext:
    """What a server offers its shards and its features.

    Args:
        channel: the server's channel.
        config: the run's settings.
        roles: the ranks of servers and workers.
        index: index of this server.
        hosts: host of each server.
        emulated: sets the pace of this server's work, whose unit is a gradient byte; None for the real device.
        memory: returns the bytes of memory available to this server; 0: unknown.
        clock: monotonic time in seconds.
        coordinator: the job's coordinator; None on all but the first server.
        send_to_coordinator: sends a message to the first server; on that server, handles it at once.
        handlers: where the parts register their handlers.
    """

    channel: Channel
    config: RunConfig
    roles: Roles
    index: int
    hosts: Sequence[str]
    emulated: Device | None
    memory: Callable[[], int]
    clock: Callable[[], float]
    coordinator: CoordinatorService | None
    send_to_coordinator: Callable[[ControlMessage], None]
    handlers: Handlers = field(default_factory=Handlers)
