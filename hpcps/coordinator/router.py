"""Tracks the route at run time: where each shard is, which shards are migrating, and when to consider rebalancing.

Runs on the first server. It takes load reports and completed migrations, and returns messages for servers and workers.
It reads no clock, and `hpcps.policy.rebalance` makes the decisions. A migration consists of `Move` to the source
server, `Moved` from the target server, and `RouteChange` to all workers.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence

import msgspec

from hpcps.coordinator.speeds import Report
from hpcps.core.config import RunConfig
from hpcps.core.events import MovedEvent, RouteEvent
from hpcps.core.layout import Route
from hpcps.policy.rebalance import Rebalance, ServerSpeed, ShardLoad, ShardMove
from hpcps.protocol.control import DrainTo, Move, Moved, RouteChange, ServerFacts, ServerLoad

__all__ = ["Router"]

MAX_IN_FLIGHT = 2
"""Concurrent migrations: one shard is packed while the other is unpacked, and no rank waits for more than two.

Migrations therefore slow training down by their total cost, but never pause it for longer than two of them take.
"""

_MIN_PUSHES = 8
"""An interval with fewer pushes gives no estimate of a server's throughput."""


class Router:
    """The route and the migrations of a job.

    Args:
        config: the run's settings.
        route: the initial route.
        facts: each server's throughput and memory, in any order.
        report: receives an event for every decision (``route``) and every completed migration (``moved``).
    """

    def __init__(self, config: RunConfig, route: Route, *, facts: Sequence[ServerFacts], report: Report) -> None:
        self.route = route
        self._report = report
        servers = [
            ServerSpeed(
                byte_s=1 / each.bytes_per_s,
                memory_bytes=each.memory_bytes or math.inf,
                allowed=not config.routing.servers or each.server in config.routing.servers,
            )
            for each in sorted(facts, key=lambda each: each.server)
        ]
        shards = [
            ShardLoad(
                key=each.key, num_bytes=each.num_bytes, load=each.num_bytes, server=each.server, pinned=each.pinned
            )
            for each in route.shards
        ]
        self._policy = Rebalance(config.routing, servers, shards)
        self._epoch = route.epoch
        self._waiting: deque[ShardMove] = deque()
        self._in_flight: dict[int, tuple[ShardMove, int]] = {}
        """By shard key, with the route epoch."""
        self._fresh: set[int] = set()
        self._disturbed: list[set[int]] = [set() for _ in servers]
        """By server: shards that arrived or left since its last report, which counts only some of their pushes."""
        self._stuck: tuple[int, ...] = ()

    @property
    def is_idle(self) -> bool:
        """True while no migration is in flight or queued."""
        return not self._in_flight and not self._waiting

    # --- events --------------------------------------------------------------------------------------

    def on_load(self, load: ServerLoad) -> list[tuple[int, Move]]:
        """Record a server's load. Rebalancing is considered once every server that holds shards has reported.

        Returns: the messages to send, each with the index of its server.
        """
        self._record_load(load)
        self._fresh.add(load.server)
        if not {shard.server for shard in self.route.shards} <= self._fresh:
            return []
        self._fresh.clear()
        self._policy.num_polls += 1
        return self._decide() if self.is_idle else []

    def on_drain(self, message: DrainTo) -> list[tuple[int, Move]]:
        """Restrict the shards to the given servers. Migrations that have not started are chosen again."""
        for index, server in enumerate(self._policy.servers):
            server.allowed = index in message.servers
        self._waiting.clear()
        return self._decide() if self.is_idle else []

    def on_moved(self, message: Moved) -> tuple[RouteChange, list[tuple[int, Move]]]:
        """Record that a shard has arrived at its new server.

        Returns: the route change for all workers, and further migrations.
        """
        pending, epoch = self._in_flight.pop(message.key)
        assert (epoch, pending.target) == (message.epoch, message.server)
        self._policy.arrive(pending)
        self.route = self.route.with_shard_on(pending.key, server=pending.target, epoch=epoch)
        for server in (pending.source, pending.target):
            self._disturbed[server].add(pending.key)
        self._report(msgspec.convert(message, MovedEvent, from_attributes=True))
        change = RouteChange(epoch=epoch, key=pending.key, server=pending.target)
        # Drained servers may hold shards that were in flight to them.
        return change, self._decide(only_drains=True) if self.is_idle else self._start_moves()

    # --- internals -----------------------------------------------------------------------------------

    def _record_load(self, load: ServerLoad) -> None:
        """Update a server's throughput samples and the push frequency of its shards.

        Every group pushes every shard once per step, so the largest push count is the number of steps in the interval.
        """
        server = self._policy.servers[load.server]
        server.memory_bytes = load.memory_bytes or server.memory_bytes
        disturbed, self._disturbed[load.server] = self._disturbed[load.server], set()
        if sum(load.pushes) < _MIN_PUSHES or load.raw_bytes <= 0 or load.busy_s <= 0:
            return
        steps = max(load.pushes)
        server.add_sample(busy_s=load.busy_s / steps, load=load.raw_bytes / steps, step_s=load.seconds / steps)
        for key, pushes in zip(load.keys, load.pushes, strict=True):
            shard = self._policy.shards[key]
            if shard.server == load.server and key not in disturbed:
                shard.load = shard.num_bytes * pushes / steps

    def _decide(self, *, only_drains: bool = False) -> list[tuple[int, Move]]:
        """Queue the migrations that the policy chooses, and start the first ones."""
        decision = self._policy.decide(only_drains=only_drains)
        self._waiting += decision.moves
        if decision.moves or decision.stuck != self._stuck:
            self._report(
                RouteEvent(
                    look=self._policy.num_polls,
                    keys=tuple(move.key for move in decision.moves),
                    sources=tuple(move.source for move in decision.moves),
                    servers=tuple(move.target for move in decision.moves),
                    num_bytes=sum(self.route.shards[move.key].num_bytes for move in decision.moves),
                    stuck=decision.stuck,
                    reason=decision.reason,
                )
            )
        self._stuck = decision.stuck
        return self._start_moves()

    def _start_moves(self) -> list[tuple[int, Move]]:
        """Start queued migrations, up to the in-flight limit."""
        messages = []
        while self._waiting and len(self._in_flight) < MAX_IN_FLIGHT:
            pending = self._waiting.popleft()
            self._epoch += 1
            self._in_flight[pending.key] = (pending, self._epoch)
            move = Move(key=pending.key, epoch=self._epoch, target=pending.target)
            messages.append((pending.source, move))
        return messages
