"""All MPI tags of hpcps. They stay below 32767, the smallest tag bound that MPI allows."""

from __future__ import annotations

import enum

__all__ = ["Stream", "Tag"]


class Tag(enum.IntEnum):
    """The type of a message. Its body has the same tag on a separate communicator."""

    CONTROL = 10
    PUSH = 11
    RESPONSE = 12
    BULK = 13
    RELEASE = 16
    """The numbers of the messages whose bodies the receiver has released."""
    REQUEST = 18
    """A request to the two-hop exchange of a rank, or its response."""
    PROGRESS = 19
    """A local rank's progress through its gradient."""
    PUT = 32
    """Announces a piece in a server's window; no envelope has this tag."""


class Stream(enum.IntEnum):
    """Streams, the most urgent first; they share the bodies' communicator. ``RACK_*`` are the hop within a rack."""

    RACK_RESPONSE = Tag.PUT + 1
    RESPONSE = enum.auto()
    RACK_PUSH = enum.auto()
    PUSH = enum.auto()
    PROBE = enum.auto()
    MERGE = enum.auto()
    """Only a priority: that of the pushes and responses of merges."""
