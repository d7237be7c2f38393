"""What a server remembers of one shard between pushes, and how it takes over what another server remembered."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from hpcps.core.plan import Shard
from hpcps.protocol.messages import PushHeader
from hpcps.server.actions import Token
from hpcps.server.arrivals import Paces
from hpcps.server.key_state import KeyState

__all__ = ["ShardState", "Window", "taken"]

OFFSETS_KEPT = 64
"""Arrival offsets that the deadline's median is taken over."""

STALENESS_KEPT = 64
"""Pushes against which a late one is judged."""

REPAY_PUSHES = 8
"""What a late gradient loses is spread over about so many next ones."""


@dataclass(slots=True)
class Window:
    """Pushes of one shard that will make its next version."""

    opened_s: float = 0.0
    groups: dict[int, tuple[int, int]] = field(default_factory=dict)
    """Who pushed for each group in the window, and the clock of that push."""
    weight: float = 0.0
    decayed: float = 0.0
    share_frac: float = 0.0
    deadline_s: float | None = None


@dataclass(slots=True)
class ShardState:
    """What the server remembers of one shard."""

    shard: Shard
    version: int = -1
    """-1 until the first values are in."""
    received: dict[int, int] = field(default_factory=dict)
    """Newest clock received from each group, all before it included."""
    window: Window = field(default_factory=Window)
    missed: tuple[float, frozenset[int]] = (0.0, frozenset())
    """Opening time of the last window and the groups it closed with."""
    offsets_s: deque[float] = field(default_factory=lambda: deque(maxlen=OFFSETS_KEPT))
    staleness: deque[int] = field(default_factory=lambda: deque(maxlen=STALENESS_KEPT))
    """Versions by which the last pushes were late."""
    owed_frac: float = 0.0
    """Part of a batch that late gradients lost, and others are still to gain: every mode moves the model as far."""
    paces: Paces = field(default_factory=Paces)
    held: deque[tuple[PushHeader, Token]] = field(default_factory=deque)
    """Pushes of groups that have one in the window already."""
    early: dict[tuple[int, int], tuple[PushHeader, Token]] = field(default_factory=dict)
    """By (group, clock): pushes that overtook the one before them."""

    def repay(self, share_frac: float, *, lost_frac: float) -> float:
        """A push gains a part of what others lost, and loses a part of itself. Returns: what to add to its factor."""
        repaid_frac = min(self.owed_frac / REPAY_PUSHES, share_frac)  # so that none counts more than twice
        self.owed_frac += share_frac * lost_frac - repaid_frac
        return repaid_frac / share_frac if repaid_frac else 0.0


def taken(shard: Shard, given: KeyState, *, now_s: float) -> ShardState:
    """A shard as another server left it, on this server's clock."""
    return ShardState(
        shard,
        version=given.version,
        received={row[0]: row[1] for row in given.received},
        window=Window(
            opened_s=now_s - given.window_age_s,
            groups={group: (sender, clock) for group, sender, clock in given.window},
            weight=given.weight,
            decayed=given.decayed,
            share_frac=given.share_frac,
        ),
        missed=(now_s - given.missed_age_s, frozenset(given.missed)),
        offsets_s=deque(given.offsets_s, maxlen=OFFSETS_KEPT),
        staleness=deque(given.staleness, maxlen=STALENESS_KEPT),
        owed_frac=given.owed_frac,
    )
