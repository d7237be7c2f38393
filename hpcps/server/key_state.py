"""What a server knows of one shard besides its arrays, as it goes to another server. Holds no frames and no arrays.

Times are told as ages, because servers' clocks differ. Frames that wait for a window go to the new server as frames, so
they do not count as received.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

from hpcps.errors import ProtocolError

__all__ = ["KeyState"]


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyState:
    """Versions, clocks and the open window of a shard.

    Args:
        version: of the shard, -1 before its first values.
        generation: the grouping that the giving server knows.
        num_groups: its groups, 0 before the first push.
        since_clock: first clock of that generation.
        received: pairs (group, clock): newest clock of each group that was let into a window or refused.
        window: triples (group, sender, clock): the push of each group in the open window, and who waits for its answer.
        weight: their weight.
        decayed: their weight after the decay of late ones.
        share_frac: their part of a full batch.
        window_age_s: seconds since the window opened, 0 without one.
        missed: groups that the last window closed with.
        missed_age_s: seconds since that window opened.
        offsets_s: last arrival offsets, oldest first.
        staleness: versions by which the last pushes were late, oldest first.
        owed_frac: part of a batch that late ones lost, and others did not gain yet.
        ended: triples (generation, group, clock): ends of data that the giving server has heard of.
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
    owed_frac: float = 0.0
    ended: list[list[int]] = field(default_factory=list)

    def __post_init__(self) -> None:
        amounts = (self.weight, self.decayed, self.share_frac, self.window_age_s, self.missed_age_s)
        _need(self.version >= -1, "version", self.version)
        _need(self.generation >= 0, "generation", self.generation)
        _need(self.num_groups >= 0, "num_groups", self.num_groups)
        _need(self.since_clock >= 1, "since_clock", self.since_clock)
        for name, rows, length in (("received", self.received, 2), ("window", self.window, 3)):
            _need(all(len(row) == length and min(row) >= 0 for row in rows), name, rows)
            _need(self._are_groups([row[0] for row in rows]), name, rows)
        _need(self._are_groups(self.missed), "missed", self.missed)
        _need(min(self.staleness, default=0) >= 0, "staleness", self.staleness)
        for amount in (*amounts, *self.offsets_s, self.owed_frac):
            _need(math.isfinite(amount) and amount >= 0, "a weight or time", amount)
        _need(all(len(end) == 3 and min(end) >= 0 for end in self.ended), "ended", self.ended)

    def _are_groups(self, groups: Sequence[int]) -> bool:
        return len(set(groups)) == len(groups) and all(0 <= group < self.num_groups for group in groups)


def _need(fine: bool, field_name: str, got: object) -> None:
    if not fine:
        raise ProtocolError(
            f"cannot take over a shard: its state has {field_name} {got!r}, which is out of range; run the same"
            " hpcps on every rank"
        )
