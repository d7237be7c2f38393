"""What the server's state machine asks its runtime to do, in order."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, TypeAlias

from hpcps.protocol.messages import Kind

__all__ = ["Accumulate", "Action", "Close", "Load", "Refuse", "Reply"]

Token: TypeAlias = Any
"""The runtime's own handle of a frame; the protocol hands it back untouched."""


@dataclass(frozen=True, slots=True)
class Load:
    """Take the frame's payload as the shard's values, the first ones or others, of this version; free the frame."""

    key: int
    token: Token
    version: int


@dataclass(frozen=True, slots=True)
class Accumulate:
    """Add the frame's payload times ``weight`` to the shard's window; then free the frame.

    For the metrics: ``staleness`` is the versions between the gradient's parameters and the shard's when it was let in,
    ``offset_s`` the seconds since the window opened that it was for, ``late`` that it missed that window.
    """

    key: int
    token: Token
    weight: float
    staleness: int
    offset_s: float = 0.0
    late: bool = False


@dataclass(frozen=True, slots=True)
class Close:
    """Divide the window's sum by ``total_weight``, update the shard: it has this ``version`` now.

    A ``total_weight`` of 0 means: nothing to learn from, the values stay as they are.
    The update is worth ``step_frac`` of a step. ``num_pushes`` is for the metrics.
    """

    key: int
    version: int
    total_weight: float
    step_frac: float
    num_pushes: int


@dataclass(frozen=True, slots=True)
class Reply:
    """Send the shard's values to who pushed, asked or loaded them.

    ``to`` names world ranks, each with the clock of its frame, which is settled by this: applied or refused. The answer
    to values (``kind``) carries none, for the sender has them.
    """

    key: int
    version: int
    to: tuple[tuple[int, int], ...]
    kind: Kind = Kind.GRADIENT


@dataclass(frozen=True, slots=True)
class Refuse:
    """Free the frame without use, count and log the reason.

    ``dropped_in_a_row`` is 0, or for a push over the cap of staleness how many of its group were in a row.
    """

    key: int
    token: Token
    reason: str
    dropped_in_a_row: int = 0


Action: TypeAlias = Load | Accumulate | Close | Reply | Refuse
