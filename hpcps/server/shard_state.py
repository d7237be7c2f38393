"""The state that the server's state machine keeps for one shard, and the part of it that migrates."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct, field

from hpcps.protocol.control_base import Finite, Natural, NonNegative
from hpcps.protocol.messages import PushHeader
from hpcps.server.actions import Token
from hpcps.server.arrivals import StepTimes

__all__ = ["KeyState", "ShardState", "Window"]

_CREDIT_PUSHES = 8
"""The weight that a stale gradient loses is spread over about this many later pushes."""


class Window(Struct, forbid_unknown_fields=True):
    """The pushes of one shard that will produce its next version.

    Args:
        opened_s: the time of the first.
        groups: sender and clock of each group's push; the sender awaits a response.
        clocks: the set of those clocks.
        weight: total weight of the pushes.
        decayed: their weight after staleness decay.
        share_frac: their fraction of the global batch.
        idle_frac: the part of that from pushes without weight, as after a skipped batch.
        deadline_s: when the policy must decide again.
    """

    opened_s: Finite = 0.0
    groups: dict[Natural, tuple[Natural, Natural]] = field(default_factory=dict)
    clocks: set[Natural] = field(default_factory=set)
    weight: NonNegative = 0.0
    decayed: NonNegative = 0.0
    share_frac: NonNegative = 0.0
    idle_frac: NonNegative = 0.0
    deadline_s: float | None = None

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


class KeyState(Struct, forbid_unknown_fields=True):
    """Versions, clocks and the open window of a shard. It holds no frames or arrays, and migrates as it is.

    Args:
        key: the shard.
        part: the index of its optimizer.
        version: -1 until the initial values arrive.
        generation: the grouping of its pushes, -1 before the first.
        num_groups: the number of groups in that generation.
        is_change: the latest push was a change from local steps.
        received: for each group, the highest clock up to which all pushes were received.
        window: the open window.
        missed: the groups in the last closed window.
        missed_s: when that window opened.
        offsets_s: recent arrival offsets, oldest first.
        staleness: staleness of recent pushes in versions, oldest first.
        deficit_frac: fraction of a batch lost to staleness decay and not yet credited to other pushes, so that every
            mode moves the model equally far.
    """

    key: Natural
    part: Natural
    version: Annotated[int, Meta(ge=-1)] = -1
    generation: Annotated[int, Meta(ge=-1)] = -1
    num_groups: Natural = 0
    is_change: bool = False
    received: dict[Natural, Natural] = field(default_factory=dict)
    window: Window = field(default_factory=Window)
    missed: frozenset[Natural] = frozenset()
    missed_s: Finite = 0.0
    offsets_s: list[NonNegative] = field(default_factory=list)
    staleness: list[Natural] = field(default_factory=list)
    deficit_frac: NonNegative = 0.0

    def __post_init__(self) -> None:
        if max([-1, *self.received, *self.window.groups, *self.missed]) >= self.num_groups:
            raise ValueError(f"some groups are not below {self.num_groups}")

    def shift(self, seconds: float) -> None:
        """Move the times to another clock."""
        self.window.opened_s += seconds
        self.missed_s += seconds


class ShardState(KeyState):
    """All that one server knows of a shard.

    Args:
        finished: groups whose last push before their end of data was received.
        paces: the step times of the groups.
        held: pushes of groups that already have one in the window.
        early: by (group, clock), pushes that arrived before their predecessor.
        assignments: by group, pushes with values, which wait until no older change can follow. They are not
            ``received``.
        assign_by_s: when they stop waiting for a stalled group.
    """

    finished: set[int] = field(default_factory=set)
    paces: StepTimes = field(default_factory=StepTimes)
    held: list[tuple[PushHeader, Token]] = field(default_factory=list)
    early: dict[tuple[int, int], tuple[PushHeader, Token]] = field(default_factory=dict)
    assignments: dict[int, tuple[PushHeader, Token]] = field(default_factory=dict)
    assign_by_s: float | None = None

    def is_behind(self, header: PushHeader) -> bool:
        """Return whether another group's push with this clock has already been applied."""
        return any(clock - (group in self.window.groups) >= header.clock for group, clock in self.received.items())

    def lagging(self) -> list[int]:
        """Return the groups for which the assignments wait."""
        clock = min(header.clock for header, _ in self.assignments.values())
        others = self.received.keys() - self.assignments.keys() - self.finished
        return [each for each in others if self.received[each] < clock]

    def credit(self, share_frac: float, *, lost_frac: float) -> float:
        """Credit a push with part of the deficit, add its own loss, and return the increment to its weight factor."""
        credit_frac = min(self.deficit_frac / _CREDIT_PUSHES, share_frac)  # no push counts more than twice
        self.deficit_frac += share_frac * lost_frac - credit_frac
        return credit_frac / share_frac if credit_frac else 0.0
