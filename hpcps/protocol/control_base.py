"""The base class of control messages. A package declares its own messages by subclassing it.

Example:
    @dataclass(frozen=True, slots=True, kw_only=True)
    class Flush(ControlMessage):
        sender = Sender.COORDINATOR

        path: str
"""

from __future__ import annotations

import enum
from typing import ClassVar

__all__ = ["MESSAGE_TYPES", "ControlMessage", "Sender"]


class Sender(enum.Enum):
    """The rank that may send a message."""

    RANK = enum.auto()
    """The world rank in its ``rank`` field; any rank of the job if it has no such field."""
    RANK_OR_SERVER = enum.auto()
    """The world rank in its ``rank`` field, or any server, which responds to that rank or acts on its behalf."""
    SERVER = enum.auto()
    """The server whose index is in its ``server`` field."""
    COORDINATOR = enum.auto()
    """The first server."""


MESSAGE_TYPES: dict[str, type[ControlMessage]] = {}
"""All imported subclasses of `ControlMessage` by class name, which is their tag on the wire."""


class ControlMessage:
    """A small, infrequent, two-sided message. Subclasses are dataclasses with job-wide unique names."""

    __slots__ = ()
    sender: ClassVar[Sender] = Sender.RANK

    def __init_subclass__(cls) -> None:
        # ``dataclass(slots=True)`` creates each class twice; the second one replaces the first.
        known = MESSAGE_TYPES.get(cls.__name__, cls)
        assert known.__module__ == cls.__module__, f"{known.__module__} already defines a message {cls.__name__}"
        MESSAGE_TYPES[cls.__name__] = cls
