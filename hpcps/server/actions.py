"""The actions that the server's state machine returns for its runtime to execute, in order."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, TypeAlias

__all__ = ["Accumulate", "Action", "Close", "Reject"]

Token: TypeAlias = Any
"""The runtime's handle of a frame; opaque to the state machine."""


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
    """Divide the window's sum by ``total_weight`` and update the shard to ``version``, and respond.

    With a ``total_weight`` of 0 the values stay unchanged. The update counts as ``step_frac`` of a step. ``to`` has
    the sender and the clock of each push. With ``is_change`` the sum holds changes, which the outer optimizer applies.
    """

    key: int
    version: int
    total_weight: float
    step_frac: float
    to: tuple[tuple[int, int], ...]
    is_change: bool = False


@dataclass(frozen=True, slots=True)
class Reject:
    """Release the frame unused; count it and log the reason.

    For a push above the staleness cap, ``dropped_in_a_row`` counts the group's consecutive drops; otherwise it is 0.
    ``to`` is as in `Close`, and gets the unchanged values. It is empty for a push that has had its response.
    """

    key: int
    token: Token
    reason: str
    dropped_in_a_row: int = 0
    to: tuple[tuple[int, int], ...] = ()


Action: TypeAlias = Accumulate | Close | Reject
