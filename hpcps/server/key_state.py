"""The protocol state of a migrating shard, without frames or arrays.

Times are sent as ages, because the servers' clocks differ. Frames that wait for a window are forwarded to the new
server, so they do not count as received.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

from hpcps.errors import version_error

__all__ = ["KeyState"]


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyState:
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

    version: int
    generation: int
    num_groups: int
    since_clock: int
    received: list[list[int]]
    window: list[list[int]]
    weight: float
    decayed: float
    share_frac: float
    window_age_s: float
    missed: list[int]
    missed_age_s: float
    offsets_s: list[float] = field(default_factory=list)
    staleness: list[int] = field(default_factory=list)
    deficit_frac: float = 0.0
    ended: list[list[int]] = field(default_factory=list)
    is_change: bool = False
    idle_frac: float = 0.0

    def __post_init__(self) -> None:
        amounts = (self.weight, self.decayed, self.share_frac, self.idle_frac, self.window_age_s, self.missed_age_s)
        _require(self.version >= -1, "version", self.version)
        _require(self.generation >= 0, "generation", self.generation)
        _require(self.num_groups >= 0, "num_groups", self.num_groups)
        _require(self.since_clock >= 1, "since_clock", self.since_clock)
        for name, rows, length in (("received", self.received, 2), ("window", self.window, 3)):
            _require(all(len(row) == length and min(row) >= 0 for row in rows), name, rows)
            _require(self._are_groups([row[0] for row in rows]), name, rows)
        _require(self._are_groups(self.missed), "missed", self.missed)
        _require(min(self.staleness, default=0) >= 0, "staleness", self.staleness)
        for amount in (*amounts, *self.offsets_s, self.deficit_frac):
            _require(math.isfinite(amount) and amount >= 0, "a weight or time", amount)
        _require(all(len(end) == 3 and min(end) >= 0 for end in self.ended), "ended", self.ended)

    def _are_groups(self, groups: Sequence[int]) -> bool:
        return len(set(groups)) == len(groups) and all(0 <= group < self.num_groups for group in groups)


def _require(is_valid: bool, field_name: str, got: object) -> None:
    if not is_valid:
        raise version_error(f"cannot take over a shard: its state has {field_name} {got!r}, which is out of range")
