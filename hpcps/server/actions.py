"""The actions that the server's state machine returns for its runtime to execute, in order."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, TypeAlias

from hpcps.protocol.messages import Kind

__all__ = ["Accumulate", "Action", "Close", "Load", "Reject", "Response"]

Token: TypeAlias = Any
"""The runtime's handle of a frame; opaque to the state machine."""


@dataclass(frozen=True, slots=True)
class Load:
    """Load the frame's payload as the shard's values at this version, then release the frame."""

    key: int
    token: Token
    version: int


@dataclass(frozen=True, slots=True)
class Accumulate:
    """Add the frame's payload times ``weight`` to the shard's window, then release the frame.

    The other fields are metrics: ``staleness`` is how many versions the gradient lagged the shard at admission, and
    ``late`` whether it missed the window of its own step.
    """

    key: int
    token: Token
    weight: float
    staleness: int
    late: bool = False


@dataclass(frozen=True, slots=True)
class Close:
    """Divide the window's sum by ``total_weight`` and update the shard to ``version``.

    With a ``total_weight`` of 0 the values stay unchanged. The update counts as ``step_frac`` of a step. ``num_pushes``
    is a metric. With ``is_change`` the sum holds changes from local steps, which the outer optimizer applies.
    """

    key: int
    version: int
    total_weight: float
    step_frac: float
    num_pushes: int
    is_change: bool = False


@dataclass(frozen=True, slots=True)
class Response:
    """Send the shard's values to the workers that pushed, pulled or loaded them.

    ``to`` lists world ranks, each with the clock of the frame that this response acknowledges as applied or rejected.
    The response to a load (see ``kind``) carries no values, because the sender has them.
    """

    key: int
    version: int
    to: tuple[tuple[int, int], ...]
    kind: Kind = Kind.GRADIENT


@dataclass(frozen=True, slots=True)
class Reject:
    """Release the frame unused; count it and log the reason.

    For a push above the staleness cap, ``dropped_in_a_row`` counts the group's consecutive drops; otherwise it is 0.
    """

    key: int
    token: Token
    reason: str
    dropped_in_a_row: int = 0


Action: TypeAlias = Load | Accumulate | Close | Response | Reject
