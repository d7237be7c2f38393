"""All tags of hpcps, far below the smallest tag bound (32767) that MPI allows."""

from __future__ import annotations

import enum

__all__ = ["NUM_BODIES", "Stream", "Tag"]


class Tag(enum.IntEnum):
    """What a letter is for; on a communicator of their own bodies have tags from 0 on."""

    CONTROL = 10
    PUSH = 11
    ANSWER = 12
    PARCEL = 13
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


class Stream(enum.IntEnum):
    """Streams, the most urgent first; they share the bodies' communicator."""

    REPLY = NUM_BODIES
    PUSH = NUM_BODIES + 1
    PROBE = NUM_BODIES + 2
