"""All tags of hpcps, far below the smallest tag bound (32767) that MPI allows."""

from __future__ import annotations

import enum

__all__ = ["NOTICE_TAG", "NUM_BODIES", "ONE_SIDED", "Stream", "Tag"]


class Tag(enum.IntEnum):
    """What a letter is for; on a communicator of their own bodies have tags from 0 on."""

    CONTROL = 10
    PUSH = 11
    RESPONSE = 12
    BULK = 13
    PART = 14
    """A member's part of a sum."""
    TOTAL = 15
    """The sum, for all members."""
    DONE_WITH = 16
    """Numbers of letters whose bodies the receiver read and needs no more."""
    PROBE = 17
    """A measurement of the network, before there are letters."""
    REQUEST = 18
    """A request to the two-hop exchange of a rank, or its response."""
    PROGRESS = 19
    """How far a rank of this host is with a gradient."""


NUM_BODIES = 32_000
"""Bodies of one sender that may be under way at once, each with a tag of its own."""


NOTICE_TAG = NUM_BODIES
"""Of the message that announces a piece in a server's window."""


class Stream(enum.IntEnum):
    """Streams, the most urgent first; they share the bodies' communicator. ``RACK`` is the hop within a rack."""

    RACK_REPLY = NUM_BODIES + 1
    REPLY = enum.auto()
    RACK_PUSH = enum.auto()
    RACK_PUT = enum.auto()
    PUSH = enum.auto()
    PUT = enum.auto()
    PROBE = enum.auto()
    PROBE_PUT = enum.auto()
    BODY_PUT = enum.auto()
    """Bodies of letters."""


ONE_SIDED = {
    Stream.RACK_PUT: Stream.RACK_PUSH,
    Stream.PUT: Stream.PUSH,
    Stream.PROBE_PUT: Stream.PROBE,
    Stream.BODY_PUT: Stream.BODY_PUT,
}
"""Streams from a worker into a server's window, each with the stream in whose queue its writes wait."""
