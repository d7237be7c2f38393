"""The protocol state of a migrating shard, without frames or arrays.

Times are sent as ages, because the servers' clocks differ. Frames that wait for a window are forwarded to the new
server, so they do not count as received.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct, field

from hpcps.protocol.control_base import Natural, NonNegative

__all__ = ["KeyState"]


class KeyState(Struct, frozen=True, kw_only=True):
    """Versions, clocks and the open window of a shard.

    Args:
        version: version of the shard, -1 before its initial values.
        generation: the grouping known to the source server.
        num_groups: number of its groups, 0 before the first push.
        since_clock: first clock of that generation.
        received: (group, clock) of each group's newest push that was admitted or rejected.
        window: (group, sender, clock) of each push in the open window; the sender awaits a response.
        weight: total weight of those pushes.
        decayed: their weight after staleness decay.
        share_frac: their fraction of the global batch.
        window_age_s: seconds since the window opened, 0 if none is open.
        missed: the groups in the last closed window.
        missed_age_s: seconds since that window opened.
        offsets_s: recent arrival offsets, oldest first.
        staleness: staleness of recent pushes in versions, oldest first.
        deficit_frac: fraction of a batch lost to staleness decay and not yet credited to other pushes.
        ended: (generation, group, clock) of each end of data known to the source server.
        is_change: the latest push was a change from local steps.
        idle_frac: the part of ``share_frac`` from pushes without weight.
    """

    version: Annotated[int, Meta(ge=-1)]
    generation: Natural
    num_groups: Natural
    since_clock: Annotated[int, Meta(ge=1)]
    received: list[tuple[Natural, Natural]]
    window: list[tuple[Natural, Natural, Natural]]
    weight: NonNegative
    decayed: NonNegative
    share_frac: NonNegative
    window_age_s: NonNegative
    missed: list[Natural]
    missed_age_s: NonNegative
    offsets_s: list[NonNegative] = field(default_factory=list)
    staleness: list[Natural] = field(default_factory=list)
    deficit_frac: NonNegative = 0.0
    ended: list[tuple[Natural, Natural, Natural]] = field(default_factory=list)
    is_change: bool = False
    idle_frac: NonNegative = 0.0

    def __post_init__(self) -> None:
        for groups in ([row[0] for row in self.received], [row[0] for row in self.window], self.missed):
            if len(set(groups)) < len(groups) or max(groups, default=-1) >= self.num_groups:
                raise ValueError(f"groups {groups} repeat, or are not below {self.num_groups}")
