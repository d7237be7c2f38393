"""Decides which shards migrate: away from servers that are being drained, and away from a bottleneck server.

A decision lists all worthwhile moves. `hpcps.coordinator.router` executes a few at a time, so that no step waits for
all of them. Only whole shards move, so a small model cannot be spread finely. Queue lengths decide nothing, because the
queue is long on a slow server and on an overloaded one alike.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Sequence
from dataclasses import dataclass

from hpcps.core.config import RoutingConfig
from hpcps.core.units import counted, format_bytes, format_seconds
from hpcps.policy.routing import HELD_COPIES
from hpcps.policy.server_rate import RateEstimate

__all__ = ["Rebalance", "RebalanceDecision", "RoutingFacts", "ServerSpeed", "ShardMove", "ShardLoad"]

BUSY_FRAC = 0.05
"""A server that is busy for less than this fraction of a step is not a bottleneck."""

SIGMAS = 6.0
"""Standard errors that make a difference significant. Measured with 10 or 20 % noise per load sample and 2 to 8
servers: 2 false alarms in 440 runs of 500 samples, and a 4x slowdown is detected at the second sample.
"""

REPEAT_SIGMAS = 2.0
"""Standard errors that suffice for two servers already known to differ, where only the magnitude is in question."""

STATE_COPIES = 4
"""Data migrated with a shard, in multiples of its size: values, up to two optimizer moments and a window's sum."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerSpeed(RateEstimate):
    """The measured speed of one server.

    Args:
        memory_bytes: free memory; 0: unknown.
        allowed: the server may hold shards.
        more_byte_s: time per byte at a higher load than the current one; 0: the same as now.
    """

    memory_bytes: int
    allowed: bool = True
    more_byte_s: float = 0.0

    def seconds(self, load: float, *, more: bool) -> float:
        """Return the time for ``load`` gradient bytes; ``more``: that load exceeds the current one."""
        return load * (max(self.byte_s, self.more_byte_s) if more else self.byte_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardLoad:
    """The load of one shard.

    Args:
        key: the shard's key.
        num_bytes: size of its values.
        pushes_per_step: gradients received per step.
        server: index of the server that holds it.
        pinned: the user chose that server.
        samples_since_move: load samples since its last move, including this one; large if it never moved.
    """

    key: int
    num_bytes: int
    pushes_per_step: float
    server: int
    pinned: bool
    samples_since_move: int

    @property
    def load(self) -> float:
        """Gradient bytes per step."""
        return self.num_bytes * self.pushes_per_step


@dataclass(frozen=True, slots=True, kw_only=True)
class RoutingFacts:
    """The measurements at one load sample.

    Args:
        servers: all servers, by index.
        shards: all shards, by key.
        step_s: step time; 0: unknown, in which case shards only leave servers that are being drained.
        unequal: (source, target) pairs of recent moves, for which the source is known to be slower.
    """

    servers: tuple[ServerSpeed, ...]
    shards: tuple[ShardLoad, ...]
    step_s: float
    unequal: tuple[tuple[int, int], ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardMove:
    """The migration of one shard."""

    key: int
    source: int
    target: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RebalanceDecision:
    """The moves, most beneficial first, and the reason.

    Args:
        moves: may be empty.
        reason: the purpose of the moves, or why there are none.
        stuck: keys of shards that should leave their server but cannot.
    """

    moves: tuple[ShardMove, ...]
    reason: str
    stuck: tuple[int, ...] = ()


class _Draft:
    """The placement of shards after the moves drafted so far."""

    def __init__(self, facts: RoutingFacts) -> None:
        self.servers = facts.servers
        self._unequal = facts.unequal
        self.allowed = [index for index, server in enumerate(facts.servers) if server.allowed]
        self._largest = max((shard.num_bytes for shard in facts.shards), default=0)
        self.memory = [server.memory_bytes for server in facts.servers]
        self.loads = [0.0] * len(facts.servers)
        for shard in facts.shards:
            self.loads[shard.server] += shard.load
        self.first_loads = list(self.loads)
        self.moves: list[ShardMove] = []

    def seconds(self, server: int) -> float:
        """Return a server's time per step."""
        return self._seconds(server, self.loads[server])

    @property
    def longest(self) -> int:
        """The server with the longest time per step."""
        return max(range(len(self.servers)), key=lambda server: (self.seconds(server), -server))

    def fits(self, num_bytes: int, target: int) -> bool:
        """True if the target has memory for a shard of that size."""
        return self.servers[target].memory_bytes == 0 or num_bytes * HELD_COPIES <= self.memory[target]

    def those_that_fit(self, shards: Sequence[ShardLoad], target: int) -> Sequence[ShardLoad]:
        """Return the shards that fit in the target's memory, in the given order."""
        if self.fits(self._largest, target):
            return shards
        return [shard for shard in shards if self.fits(shard.num_bytes, target)]

    def is_significantly_slower(self, source: int, target: int) -> bool:
        """True if the source is significantly slower than the target under the current placement."""
        if self.first_loads[target] == 0:
            return self.first_loads[source] > 0
        slow = self.servers[source]
        fast = self.servers[target]
        more = self.first_loads[source] / self.first_loads[target]
        ratio = more * slow.byte_s / fast.byte_s
        sigmas = REPEAT_SIGMAS if (source, target) in self._unequal else SIGMAS
        threshold = math.exp(sigmas * math.hypot(slow.error_frac, fast.error_frac))
        return ratio > threshold and more * slow.low_s >= math.sqrt(ratio) * fast.high_s

    def after(self, shard: ShardLoad, target: int) -> tuple[float, float]:
        """Return the longer of the two servers' times after the move, and the target's time."""
        left_s = self._seconds(shard.server, self.loads[shard.server] - shard.load)
        there_s = self._seconds(target, self.loads[target] + shard.load)
        return max(left_s, there_s), there_s

    def even(self, source: int, target: int) -> float:
        """Return the bytes per step to move from source to target for both to take the same time."""
        slow = self.servers[source]
        fast = self.servers[target]
        there_s = fast.seconds(self.loads[target], more=True)
        return (self.seconds(source) - there_s) / (slow.byte_s + fast.seconds(1.0, more=True))

    def _seconds(self, server: int, load: float) -> float:
        return self.servers[server].seconds(load, more=load > self.first_loads[server])

    def move(self, shard: ShardLoad, target: int) -> None:
        """Draft the move of a shard that has not moved yet."""
        self.loads[shard.server] -= shard.load
        self.loads[target] += shard.load
        self.memory[target] -= shard.num_bytes * HELD_COPIES
        self.moves.append(ShardMove(key=shard.key, source=shard.server, target=target))


class Rebalance:
    """Choose the shards to migrate.

    A server's time is its gradient bytes per step times its time per byte. A step waits for the slowest server.

    - Servers that may not hold shards are drained first, regardless of gain. The largest shards go first, each to the
      allowed server with the shortest resulting time.
    - Otherwise shards leave the slowest server one by one while that helps. Each move minimizes the longer time of the
      two servers; ties go to the faster target. The sequence is cut where the gain over ``horizon_steps`` minus the
      cost is largest, and is accepted if the longest time falls by ``min_gain_frac``.
    - A move requires the source to be significantly slower than the target: by six standard errors (two after a recent
      move in the same direction), and by at least half as much, on a log scale, in each of the two latest load samples.
      Nothing moves while the slowest server takes less than 5 % of a step.
    - A server that was slower under a higher load is assumed to be slower again if its load rises.
    - A migrated shard stays for ``hold_intervals`` load samples. A pinned shard never moves.
    - A move costs four times the shard's size at the rates of both servers.

    Args:
        config: the gain that a move must achieve.
    """

    def __init__(self, config: RoutingConfig) -> None:
        self._config = config

    def decide(self, facts: RoutingFacts) -> RebalanceDecision:
        """Choose the moves for one load sample."""
        if not self._config.migrate:
            return RebalanceDecision(moves=(), reason="routing.migrate is off")
        draft = _Draft(facts)
        stuck = self._drain(draft, facts)
        if draft.moves:
            targets = sorted({move.target for move in draft.moves})
            return RebalanceDecision(
                moves=tuple(draft.moves),
                reason=f"only servers {draft.allowed} may hold shards; moving to {targets}",
                stuck=stuck,
            )
        if stuck:
            return RebalanceDecision(
                moves=(),
                reason=f"servers {draft.allowed} have no memory for shards {list(stuck)}",
                stuck=stuck,
            )
        if facts.step_s <= 0:
            return RebalanceDecision(moves=(), reason="no step has been timed yet")
        return self._rebalance(draft, facts)

    def _drain(self, draft: _Draft, facts: RoutingFacts) -> tuple[int, ...]:
        """Draft the moves that drain disallowed servers, and return the keys of shards that fit nowhere."""
        stuck = []
        leaving = [shard for shard in facts.shards if not facts.servers[shard.server].allowed and not shard.pinned]
        for shard in sorted(leaving, key=lambda shard: (-shard.load, shard.key)):
            candidates = [server for server in draft.allowed if draft.fits(shard.num_bytes, server)]
            if candidates:
                draft.move(shard, min(candidates, key=lambda server: (draft.after(shard, server)[1], server)))
            else:
                stuck.append(shard.key)
        return tuple(sorted(stuck))

    def _rebalance(self, draft: _Draft, facts: RoutingFacts) -> RebalanceDecision:
        source = draft.longest
        before_s = draft.seconds(source)
        if before_s < BUSY_FRAC * facts.step_s:
            reason = f"servers take {before_s / facts.step_s:.1%} of a step and are not a bottleneck"
            return RebalanceDecision(moves=(), reason=reason)
        gains, costs = self._draft_moves(draft, facts, before_s)
        if not gains:
            return RebalanceDecision(moves=(), reason=f"moving a shard off server {source} would gain nothing")
        horizon = self._config.horizon_steps
        earned = [gain_s * horizon - cost_s for gain_s, cost_s in zip(gains, costs, strict=True)]
        best = earned.index(max(earned))
        summary = (
            f"server {source} takes {format_seconds(before_s)} of a step of {format_seconds(facts.step_s)};"
            f" moving {counted(best + 1, 'shard')} would save {gains[best] / before_s:.0%} of that"
        )
        if gains[best] < self._config.min_gain_frac * before_s:
            return RebalanceDecision(moves=(), reason=f"{summary}, need {self._config.min_gain_frac:.0%}")
        if earned[best] <= 0:
            cost = format_seconds(costs[best])
            return RebalanceDecision(
                moves=(), reason=f"{summary} and cost {cost}, more than {horizon} steps would save"
            )
        moves = tuple(draft.moves[: best + 1])
        size = format_bytes(sum(facts.shards[move.key].num_bytes for move in moves))
        return RebalanceDecision(moves=moves, reason=f"{summary} and cost {format_seconds(costs[best])} ({size})")

    def _draft_moves(self, draft: _Draft, facts: RoutingFacts, before_s: float) -> tuple[list[float], list[float]]:
        """Draft moves one by one while they help.

        Returns: after each move, the cumulative time saved per step and the cumulative cost, both in seconds.
        """
        hold = self._config.hold_intervals
        movable: list[list[ShardLoad]] = [[] for _ in facts.servers]
        for shard in facts.shards:
            if not shard.pinned and shard.samples_since_move > hold and shard.load > 0:
                movable[shard.server].append(shard)
        for shards in movable:
            shards.sort(key=lambda shard: (shard.load, shard.num_bytes, -shard.key))
        gains: list[float] = []
        costs: list[float] = []
        while True:
            source = draft.longest
            found = self._next(draft, movable[source], source)
            if found is None:
                return gains, costs
            shard, target = found
            movable[source].remove(shard)
            draft.move(shard, target)
            both_s = facts.servers[source].byte_s + facts.servers[target].byte_s
            gains.append(before_s - draft.seconds(draft.longest))
            costs.append((costs[-1] if costs else 0.0) + STATE_COPIES * shard.num_bytes * both_s)

    def _next(self, draft: _Draft, shards: Sequence[ShardLoad], source: int) -> tuple[ShardLoad, int] | None:
        """Return the move off ``source`` that minimizes the longer time of the two servers; None: no move helps."""
        moves = []
        for target in draft.allowed:
            if target == source or not draft.is_significantly_slower(source, target):
                continue
            candidates = draft.those_that_fit(shards, target)
            # The longer time falls with the moved load until both are equal, and rises after that.
            above = bisect.bisect_left(candidates, draft.even(source, target), key=lambda shard: shard.load)
            for shard in candidates[max(0, above - 1) : above + 1]:
                moves.append((draft.after(shard, target), shard.key, target, shard))
        if not moves:
            return None
        (longer_s, _), _, target, shard = min(moves)  # key and target break every tie
        return None if longer_s >= draft.seconds(source) * (1 - 1e-9) else (shard, target)
