"""The state that the server's state machine keeps for one shard, and its reconstruction after a migration."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from hpcps.core.layout import Shard
from hpcps.protocol.messages import PushHeader
from hpcps.server.actions import Token
from hpcps.server.arrivals import StepTimes
from hpcps.server.key_state import KeyState

__all__ = ["ShardState", "Window", "restore_shard_state"]

_OFFSET_HISTORY = 64
"""Arrival offsets in the median that sets the window deadline."""

_STALENESS_HISTORY = 64
"""Recent pushes that define the usual staleness."""

_CREDIT_PUSHES = 8
"""The weight that a stale gradient loses is spread over about this many later pushes."""


@dataclass(slots=True)
class Window:
    """The pushes of one shard that will produce its next version."""

    opened_s: float = 0.0
    groups: dict[int, tuple[int, int]] = field(default_factory=dict)
    """Sender and clock of each group's push in the window."""
    weight: float = 0.0
    decayed: float = 0.0
    share_frac: float = 0.0
    deadline_s: float | None = None
    idle_frac: float = 0.0
    """The part of ``share_frac`` from pushes without weight, as after a skipped batch."""
    clocks: set[int] = field(default_factory=set)

    def weight_of(self, header: PushHeader) -> float:
        """Return a push's weight. Steps differ in samples and tokens, so their pushes count by their fractions."""
        frac = self.share_frac - self.idle_frac
        if len(self.clocks) > 1 and not header.assigns and min(self.weight, frac, header.weight, header.share_frac) > 0:
            return header.share_frac * self.weight / frac
        return header.weight

    @property
    def step_frac(self) -> float:
        """The fraction of a step that the window counts as. Only pushes of the same step stand in for an idle group."""
        frac = self.share_frac - self.idle_frac if self.weight > 0 and len(self.clocks) > 1 else self.share_frac
        return 1.0 if abs(frac - 1) < 1e-9 else frac


@dataclass(slots=True)
class ShardState:
    """The protocol state of one shard."""

    shard: Shard
    version: int = -1
    """-1 until the initial values arrive."""
    is_change: bool = False
    """The latest push was a change from local steps."""
    received: dict[int, int] = field(default_factory=dict)
    """For each group, the highest clock up to which all pushes were received."""
    finished: set[int] = field(default_factory=set)
    """Groups whose last push before their end of data was received."""
    window: Window = field(default_factory=Window)
    missed: tuple[float, frozenset[int]] = (0.0, frozenset())
    """Opening time of the last window and the groups it closed with."""
    offsets_s: deque[float] = field(default_factory=lambda: deque(maxlen=_OFFSET_HISTORY))
    staleness: deque[int] = field(default_factory=lambda: deque(maxlen=_STALENESS_HISTORY))
    """Staleness of recent pushes, in versions."""
    deficit_frac: float = 0.0
    """Fraction of a batch lost to staleness decay and not yet credited, so that every mode moves the model equally far.
    """
    paces: StepTimes = field(default_factory=StepTimes)
    held: deque[tuple[PushHeader, Token]] = field(default_factory=deque)
    """Pushes of groups that already have one in the window."""
    early: dict[tuple[int, int], tuple[PushHeader, Token]] = field(default_factory=dict)
    """By (group, clock): pushes that arrived before their predecessor."""
    assignments: dict[int, tuple[PushHeader, Token]] = field(default_factory=dict)
    """By group: pushes with values, which wait until no older change can follow. They are not ``received``."""
    assign_by_s: float | None = None
    """When they stop waiting for a stalled group."""

    def is_behind(self, header: PushHeader) -> bool:
        """Return whether another group's push with this clock has already been applied."""
        return any(clock - (group in self.window.groups) >= header.clock for group, clock in self.received.items())

    def lagging(self, num_groups: int) -> list[int]:
        """Return the groups for which the assignments wait."""
        clock = min(header.clock for header, _ in self.assignments.values())
        others = (each for each in range(num_groups) if each not in self.assignments and each not in self.finished)
        return [each for each in others if self.received.get(each, 0) < clock]

    def credit(self, share_frac: float, *, lost_frac: float) -> float:
        """Credit a push with part of the deficit, add its own loss, and return the increment to its weight factor."""
        credit_frac = min(self.deficit_frac / _CREDIT_PUSHES, share_frac)  # no push counts more than twice
        self.deficit_frac += share_frac * lost_frac - credit_frac
        return credit_frac / share_frac if credit_frac else 0.0


def restore_shard_state(shard: Shard, given: KeyState, *, now_s: float) -> ShardState:
    """Rebuild the state of a migrated shard on this server's clock."""
    return ShardState(
        shard,
        version=given.version,
        is_change=given.is_change,
        received=dict(given.received),
        window=Window(
            opened_s=now_s - given.window_age_s,
            groups={group: (sender, clock) for group, sender, clock in given.window},
            weight=given.weight,
            decayed=given.decayed,
            share_frac=given.share_frac,
            idle_frac=given.idle_frac,
            clocks={clock for _, _, clock in given.window},
        ),
        missed=(now_s - given.missed_age_s, frozenset(given.missed)),
        offsets_s=deque(given.offsets_s, maxlen=_OFFSET_HISTORY),
        staleness=deque(given.staleness, maxlen=_STALENESS_HISTORY),
        deficit_frac=given.deficit_frac,
    )
