"""Decides what migrates between servers: the shards of the dense parameters, and the slots of embedding rows.

Both are called shards here. They leave servers that are being drained, and a server that is a bottleneck. Only whole
shards move, so a small model cannot be spread finely. Queue lengths decide nothing, because the queue is long on a slow
server and on an overloaded one alike.
"""

from __future__ import annotations

import bisect
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from hpcps.core.config import RoutingConfig
from hpcps.core.units import counted, format_bytes, format_seconds
from hpcps.policy.capacity import Floats, History, SpeedFit
from hpcps.policy.routing import HELD_COPIES

__all__ = ["Rebalance", "RebalanceDecision", "ServerSpeed", "ShardLoad", "ShardMove"]

BUSY_FRAC = 0.05
"""A server that is busy for less than this fraction of a step is not a bottleneck."""

SIGMAS = 5.0
"""Standard errors that make the difference of two servers significant."""

STATE_COPIES = 4
"""Data migrated with a shard, in multiples of its size: values, up to two optimizer moments and a window's sum."""

_NUM_SAMPLES = 64
"""Load samples kept per server."""
_FIRST_ERROR_FRAC = 0.12
"""Divided by the number of load samples after the first, the least error of a rate: few say little of their noise."""
_FIRST_NOISE_FRAC = 0.15
"""Bounds the noise of the first load samples. Those of an unchanged server differ by 10 % on a busy host."""
_MORE = 1.25
"""Factor by which a load, or a time per byte, must be larger to count as different."""
_EXPIRY_SAMPLES = 16
"""Load samples for which a slowdown under load is remembered; doubles each time it recurs."""


@dataclass(kw_only=True, eq=False)
class ServerSpeed:
    """What is known of one server. Its rate is fitted to its load samples as a worker's speed is to its steps.

    Args:
        byte_s: its estimated time per byte.
        error_frac: the relative standard error of that.
        more_byte_s: its time per byte at a higher load than the current one; 0: the same as now.
        step_s: the step time in its latest sample; 0: it has none.
        memory_bytes: free memory; infinite if unknown.
        allowed: it may hold shards.
    """

    byte_s: float
    error_frac: float = 1.0
    more_byte_s: float = 0.0
    step_s: float = 0.0
    memory_bytes: float = math.inf
    allowed: bool = True
    _samples: History = field(default_factory=lambda: History(1, num_kept=_NUM_SAMPLES, width=2))
    _fit: SpeedFit = field(default_factory=lambda: SpeedFit(1, change_steps=2, first_noise_frac=_FIRST_NOISE_FRAC))

    def add_sample(self, *, busy_s: float, load: float, step_s: float) -> None:
        """Update the estimates by the means of an interval: busy seconds, bytes and seconds per step, all above 0."""
        self._samples.add(0, [busy_s / load, load])
        [count] = self._samples.counts
        times_s, loads = self._samples.table()[..., :count]
        unit_s = times_s.min()  # a sample always outlasts a preemption by the OS
        has_changed = self._fit.update(np.ones_like(times_s), times_s / unit_s, np.array([count]))
        # The first sample of a change may span it.
        self.byte_s = busy_s / load if has_changed else float(unit_s * self._fit.lines.per_sample_s[0])
        self.error_frac = max(float(self._fit.lines.error_frac[0]), _FIRST_ERROR_FRAC / (count - 1 or 0.1))
        self.more_byte_s = _at_higher_load(times_s[0], loads[0])
        self.step_s = step_s


def _at_higher_load(times_s: Floats, loads: Floats) -> float:
    """Return a server's time per byte at a higher load than that of its newest sample, which is first; 0: unknown.

    A CPU quota or a cache can make a server slower as its load grows. Only earlier samples at a higher load show this.
    They are ignored if the server has since been just as slow twice, because the load was then not the cause. They
    also expire, because the cause may disappear while the load is low.
    """
    ages = np.flatnonzero(loads > _MORE * loads[0])
    if len(ages) < 2:
        return 0.0
    slow_s = float(np.median(times_s[ages[:3]]))
    is_recent = ages[0] <= _EXPIRY_SAMPLES << np.count_nonzero(np.diff(ages) > 1)
    return slow_s if is_recent and np.count_nonzero(times_s[: ages[0]] * _MORE > slow_s) < 2 else 0.0


@dataclass(slots=True, kw_only=True, eq=False)
class ShardLoad:
    """The load of one shard.

    Args:
        key: its index among all.
        num_bytes: size of its values.
        load: bytes per step that its server handles for it.
        server: index of that server.
        pinned: the user chose that server.
        moved_at: the poll before its last migration.
    """

    key: int
    num_bytes: int
    load: float
    server: int
    pinned: bool = False
    moved_at: float = -math.inf


class ShardMove(NamedTuple):
    """The migration of one shard."""

    key: int
    source: int
    target: int


class RebalanceDecision(NamedTuple):
    """Why shards move or stay; the moves, most beneficial first; and the keys of shards that should move but cannot."""

    reason: str
    moves: tuple[ShardMove, ...] = ()
    stuck: tuple[int, ...] = ()


class _Draft:
    """The placement of shards after the moves drafted so far."""

    def __init__(self, servers: Sequence[ServerSpeed], shards: Sequence[ShardLoad]) -> None:
        self._servers = servers
        self.allowed = [index for index, server in enumerate(servers) if server.allowed]
        self.room = [server.memory_bytes / HELD_COPIES for server in servers]
        """The size of the shards that still fit on each server."""
        self.first_loads = [0.0] * len(servers)
        for shard in shards:
            self.first_loads[shard.server] += shard.load
        self._added = [0.0] * len(servers)
        self.moves: list[ShardMove] = []

    def seconds(self, index: int, more: float = 0.0) -> float:
        """Return a server's time per step, if it had ``more`` load."""
        server = self._servers[index]
        added = self._added[index] + more
        return (self.first_loads[index] + added) * max(server.byte_s, server.more_byte_s if added > 0 else 0.0)

    def slowest(self) -> int:
        """Return the server with the longest time per step."""
        return max(range(len(self._servers)), key=self.seconds)

    def best_move(self, shards: Sequence[ShardLoad], target: int) -> list[tuple[float, float, int, int]]:
        """Find the best of a server's shards, sorted by load, for a target.

        Returns: for up to two, the longer time of the two servers after the move, the target's time, key and target.
        """

        def after(shard: ShardLoad) -> tuple[float, float, int, int]:
            there_s = self.seconds(target, shard.load)
            return max(self.seconds(shard.server, -shard.load), there_s), there_s, shard.key, target

        if self.room[target] < math.inf:
            shards = [shard for shard in shards if shard.num_bytes <= self.room[target]]
        # The longer time falls with the moved load until it is the target's, and rises after that.
        above = bisect.bisect_left(shards, True, key=lambda shard: (times := after(shard))[0] == times[1])
        return list(map(after, shards[max(0, above - 1) : above + 1]))

    def move(self, shard: ShardLoad, target: int) -> None:
        """Draft the move of a shard that has not moved yet."""
        self._added[shard.server] -= shard.load
        self._added[target] += shard.load
        self.room[target] -= shard.num_bytes
        self.moves.append(ShardMove(shard.key, shard.server, target))


class Rebalance:
    """Choose the shards to migrate. The caller keeps ``servers``, ``shards`` and ``num_polls`` up to date.

    A server's time is its bytes per step times its time per byte. A step waits for the slowest server.

    - Servers that may not hold shards are drained first, regardless of gain. The largest shards go first, each to the
      allowed server with the shortest resulting time.
    - Otherwise shards leave the slowest server one by one while that helps. Each move minimizes the longer time of the
      two servers; ties go to the faster target. The sequence is cut where the gain over ``horizon_steps`` minus the
      cost is largest, and is accepted if the longest time falls by ``min_gain_frac``.
    - A move requires the source to be slower than the target by five standard errors. Nothing moves while the slowest
      server takes less than 5 % of a step.
    - A server that was slower under a higher load is assumed to be slower again if its load rises.
    - A migrated shard stays for ``hold_intervals`` polls. A pinned shard never moves.
    - A move costs four times the shard's size at the rates of both servers.

    Args:
        config: the gain that a move must achieve.
        servers: all servers, by index, with the times per byte of their benchmarks.
        shards: all shards, by key.
        unit: what the reasons call a shard.

    Attributes:
        num_polls: the number of intervals for which all servers have reported their load.
    """

    def __init__(
        self, config: RoutingConfig, servers: Sequence[ServerSpeed], shards: Sequence[ShardLoad], *, unit: str = "shard"
    ) -> None:
        self.servers = servers
        self.shards = shards
        self.num_polls = 0
        self._config = config
        self._unit = unit
        self._benchmarks = {server: server.byte_s for server in servers}

    def decide(self, *, only_drains: bool = False) -> RebalanceDecision:
        """Choose the moves. `arrive` must follow for each one that is made."""
        if not self._config.migrate:
            return RebalanceDecision("routing.migrate is off")
        measured = [server for server in self.servers if server.step_s]
        ratios = [server.byte_s / self._benchmarks[server] for server in measured]
        for server in self._benchmarks.keys() - measured:  # it deviates from its benchmark like the others
            server.byte_s = self._benchmarks[server] * statistics.median(ratios or [1.0])
        draft = _Draft(self.servers, self.shards)
        stuck = self._drain(draft)
        if targets := sorted({move.target for move in draft.moves}):
            reason = f"only servers {draft.allowed} may hold shards; moving to {targets}"
            return RebalanceDecision(reason, tuple(draft.moves), stuck)
        if stuck:
            return RebalanceDecision(f"servers {draft.allowed} have no memory for shards {list(stuck)}", stuck=stuck)
        if only_drains or not measured:
            return RebalanceDecision("no step has been timed yet")
        return self._relieve(draft, statistics.median(server.step_s for server in measured))

    def arrive(self, move: ShardMove) -> None:
        """Record a completed migration."""
        shard = self.shards[move.key]
        shard.server = move.target
        shard.moved_at = self.num_polls
        self.servers[move.source].memory_bytes += HELD_COPIES * shard.num_bytes
        self.servers[move.target].memory_bytes -= HELD_COPIES * shard.num_bytes

    def _drain(self, draft: _Draft) -> tuple[int, ...]:
        """Draft the moves that drain disallowed servers, and return the keys of shards that fit nowhere."""
        stuck = []
        leaving = [shard for shard in self.shards if not self.servers[shard.server].allowed and not shard.pinned]
        for shard in sorted(leaving, key=lambda shard: -shard.load):
            if targets := [server for server in draft.allowed if shard.num_bytes <= draft.room[server]]:
                draft.move(shard, min(targets, key=lambda server: draft.seconds(server, shard.load)))
            else:
                stuck.append(shard.key)
        return tuple(sorted(stuck))

    def _relieve(self, draft: _Draft, step_s: float) -> RebalanceDecision:
        source = draft.slowest()
        before_s = draft.seconds(source)
        if before_s < BUSY_FRAC * step_s:
            return RebalanceDecision(f"servers take {before_s / step_s:.1%} of a step and are not a bottleneck")
        if not (totals := self._draft_moves(draft, before_s)):
            return RebalanceDecision(f"moving a {self._unit} off server {source} would gain nothing")
        horizon = self._config.horizon_steps
        gain_s, cost_s, count = max(totals, key=lambda each: each[0] * horizon - each[1])
        summary = (
            f"server {source} takes {format_seconds(before_s)} of a step of {format_seconds(step_s)};"
            f" moving {counted(count, self._unit)} would save {gain_s / before_s:.0%} of that"
        )
        if gain_s < self._config.min_gain_frac * before_s:
            return RebalanceDecision(f"{summary}, need {self._config.min_gain_frac:.0%}")
        summary += f" and cost {format_seconds(cost_s)}"
        if gain_s * horizon <= cost_s:
            return RebalanceDecision(f"{summary}, more than {horizon} steps would save")
        moves = tuple(draft.moves[:count])
        size = format_bytes(sum(self.shards[move.key].num_bytes for move in moves))
        return RebalanceDecision(f"{summary} ({size})", moves)

    def _draft_moves(self, draft: _Draft, before_s: float) -> list[tuple[float, float, int]]:
        """Draft moves one by one while they help.

        Returns: after each move, the seconds saved per step, the seconds spent on moves, and their number.
        """
        movable: list[list[ShardLoad]] = [[] for _ in self.servers]
        for shard in sorted(self.shards, key=lambda shard: (shard.load, shard.num_bytes, -shard.key)):
            if not shard.pinned and self.num_polls - shard.moved_at > self._config.hold_intervals and shard.load > 0:
                movable[shard.server].append(shard)
        totals: list[tuple[float, float, int]] = []
        cost_s = 0.0
        while True:
            source = draft.slowest()
            targets = [target for target in draft.allowed if self._is_slower(source, target, draft.first_loads)]
            moves = [move for target in targets for move in draft.best_move(movable[source], target)]
            longer_s, _, key, target = min(moves, default=(math.inf, 0.0, 0, 0))
            if longer_s >= draft.seconds(source) * (1 - 1e-9):
                return totals
            shard = self.shards[key]
            movable[source].remove(shard)
            draft.move(shard, target)
            cost_s += STATE_COPIES * shard.num_bytes * (self.servers[source].byte_s + self.servers[target].byte_s)
            totals.append((before_s - draft.seconds(draft.slowest()), cost_s, len(draft.moves)))

    def _is_slower(self, source: int, target: int, loads: Sequence[float]) -> bool:
        """True if the source takes significantly longer than the target under these loads."""
        slow, fast = self.servers[source], self.servers[target]
        margin = math.exp(SIGMAS * math.hypot(slow.error_frac, fast.error_frac))
        return loads[source] * slow.byte_s > margin * loads[target] * fast.byte_s
