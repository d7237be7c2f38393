"""Tracks the route at run time: where each shard is, which shards are migrating, and when to consider rebalancing.

Runs on the first server. It takes load reports and completed migrations, and returns messages for servers and workers.
It reads no clock, and `hpcps.policy.rebalance` makes the decisions. A migration consists of `Move` to the source
server, `Moved` from the target server, and `RouteChange` to all workers.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import asdict

import msgspec

from hpcps.coordinator.speeds import Report
from hpcps.core.config import RunConfig
from hpcps.core.events import MovedEvent, RouteEvent
from hpcps.core.layout import Route
from hpcps.errors import version_error
from hpcps.policy.rebalance import (
    Rebalance,
    RebalanceDecision,
    RoutingFacts,
    ServerSpeed,
    ShardLoad,
    ShardMove,
)
from hpcps.policy.routing import HELD_COPIES
from hpcps.policy.server_rate import NUM_LOAD_SAMPLES, EstimateRate, LoadSample, RateAtHigherLoad, RateEstimate
from hpcps.protocol.control import DrainTo, Move, Moved, RouteChange, ServerFacts, ServerLoad

__all__ = ["Router"]

MAX_IN_FLIGHT = 2
"""Concurrent migrations: one shard is packed while the other is unpacked, and no rank waits for more than two.

Migrations therefore slow training down by their total cost, but never pause it for longer than two of them take.
"""

_MIN_PUSHES = 8
"""An interval with fewer pushes gives no estimate of a server's throughput."""

_UNEQUAL_POLLS = 3
"""Polls for which two servers count as unequal after a migration; the first sample may have straddled a change."""

_NEVER = 1 << 30
"""Age in polls of the last move of a shard that has never moved: longer than any hold."""


class Router:
    """The route and the migrations of a job.

    Args:
        config: the run's settings.
        route: the initial route.
        facts: each server's throughput and memory, in any order.
        report: receives an event for every decision (``route``) and every completed migration (``moved``).

    Raises:
        ProtocolError: facts are missing or invalid.
    """

    def __init__(self, config: RunConfig, route: Route, *, facts: Sequence[ServerFacts], report: Report) -> None:
        self.route = route
        self._report = report
        self._policy = Rebalance(config.routing)
        self._estimate = EstimateRate()
        self._with_more = RateAtHigherLoad()
        by_server = sorted(facts, key=lambda fact: fact.server)
        numbers = list(range(route.num_servers))
        is_valid = all(0 < fact.bytes_per_s < math.inf for fact in by_server)
        if [fact.server for fact in by_server] != numbers or not is_valid:
            raise version_error(
                f"cannot route {route.num_servers} servers: got facts of {[fact.server for fact in by_server]} with"
                f" rates {[fact.bytes_per_s for fact in by_server]}"
            )
        self._rates = [fact.bytes_per_s for fact in by_server]
        self._memory = [fact.memory_bytes for fact in by_server]
        self._epoch = route.epoch
        self._allowed = set(config.routing.servers) or set(numbers)
        self._waiting: deque[ShardMove] = deque()
        self._in_flight: dict[int, tuple[ShardMove, int]] = {}
        """By shard key, with the route epoch."""
        self._samples: list[deque[LoadSample]] = [deque(maxlen=NUM_LOAD_SAMPLES) for _ in numbers]
        self._pushes_per_step = [1.0] * len(route.shards)
        self._steps_s: dict[int, float] = {}
        self._fresh: set[int] = set()
        self._disturbed: list[set[int]] = [set() for _ in numbers]
        """By server: shards that arrived or left since its last report, which counts only some of their pushes."""
        self._num_polls = 0
        self._moved_at: dict[int, int] = {}
        """For each migrated shard, the poll before its last migration."""
        self._unequal_at: dict[tuple[int, int], int] = {}
        """By source and target server: the poll at which shards last migrated between them."""
        self._stuck: tuple[int, ...] = ()

    @property
    def is_idle(self) -> bool:
        """True while no migration is in flight or queued."""
        return not self._in_flight and not self._waiting

    # --- events --------------------------------------------------------------------------------------

    def on_load(self, load: ServerLoad) -> list[tuple[int, Move]]:
        """Record a server's load. Rebalancing is considered once every server that holds shards has reported.

        Returns: the messages to send, each with the index of its server.

        Raises:
            ProtocolError: the server or one of its shards does not exist.
        """
        if not 0 <= load.server < self.route.num_servers:
            raise version_error(
                f"cannot accept a load: got servers {[load.server]}, need 0 to {self.route.num_servers - 1}"
            )
        if not all(0 <= key < len(self.route.shards) for key in load.keys):
            raise version_error(
                f"cannot accept a load of server {load.server}: got shards {load.keys},"
                f" need 0 to {len(self.route.shards) - 1}"
            )
        self._record_load(load)
        self._fresh.add(load.server)
        if not {shard.server for shard in self.route.shards} <= self._fresh:
            return []
        self._fresh.clear()
        self._num_polls += 1
        return self._apply(self._policy.decide(self._facts())) if self.is_idle else []

    def on_drain(self, message: DrainTo) -> list[tuple[int, Move]]:
        """Restrict the shards to the given servers. Migrations that have not started are chosen again."""
        self._allowed = set(message.servers)
        self._waiting.clear()
        return self._apply(self._policy.decide(self._facts())) if self.is_idle else []

    def on_moved(self, message: Moved) -> tuple[RouteChange, list[tuple[int, Move]]]:
        """Record that a shard has arrived at its new server.

        Returns: the route change for all workers, and further migrations.

        Raises:
            ProtocolError: no such migration is in flight.
        """
        pending, epoch = self._in_flight.get(message.key, (None, 0))
        if pending is None or (epoch, pending.target) != (message.epoch, message.server):
            raise version_error(
                f"cannot accept that shard {message.key} moved to server {message.server} in epoch {message.epoch}:"
                f" in flight are {sorted(self._in_flight)}",
                key=message.key,
                op="move",
            )
        del self._in_flight[message.key]
        self._count_memory(pending)
        self.route = self.route.with_shard_on(pending.key, server=pending.target, epoch=epoch)
        self._moved_at[pending.key] = self._num_polls
        for server in (pending.source, pending.target):
            self._disturbed[server].add(pending.key)
        self._report(msgspec.convert(message, MovedEvent, from_attributes=True))
        change = RouteChange(epoch=epoch, key=pending.key, server=pending.target)
        if not self.is_idle:
            return change, self._start_moves()
        # Drained servers may hold shards that were in flight to them.
        return change, self._apply(self._policy.decide(self._facts(timed=False)))

    # --- internals -----------------------------------------------------------------------------------

    def _count_memory(self, move: ShardMove) -> None:
        """Adjust the servers' free memory, which they reported before this migration."""
        num_bytes = HELD_COPIES * self.route.shards[move.key].num_bytes
        for server, more in ((move.source, num_bytes), (move.target, -num_bytes)):
            if self._memory[server] > 0:  # 0: unknown
                self._memory[server] = max(1, self._memory[server] + more)

    def _record_load(self, load: ServerLoad) -> None:
        """Update a server's throughput samples and the push frequency of its shards.

        Every group pushes every shard once per step, so the largest push count is the number of steps in the interval.
        """
        server = load.server
        self._memory[server] = load.memory_bytes or self._memory[server]
        disturbed = self._disturbed[server]
        self._disturbed[server] = set()
        num_steps = max(load.pushes, default=0)
        if sum(load.pushes) < _MIN_PUSHES or load.raw_bytes <= 0 or load.busy_s <= 0:
            return
        self._samples[server].append(LoadSample(byte_s=load.busy_s / load.raw_bytes, load=load.raw_bytes / num_steps))
        self._steps_s[server] = load.seconds / num_steps
        for key, pushes in zip(load.keys, load.pushes, strict=True):
            if self.route.shards[key].server == server and key not in disturbed:
                self._pushes_per_step[key] = pushes / num_steps

    def _rates_now(self) -> list[RateEstimate]:
        """Each server's throughput. An unmeasured server is assumed to deviate from its benchmark like the others."""
        measured = {
            server: self._estimate.decide([sample.byte_s for sample in samples])
            for server, samples in enumerate(self._samples)
            if samples
        }
        ratios = [estimate.byte_s * self._rates[server] for server, estimate in measured.items()]
        ratio = statistics.median(ratios) if ratios else 1.0
        return [measured.get(server) or _unmeasured(ratio / rate) for server, rate in enumerate(self._rates)]

    def _facts(self, *, timed: bool = True) -> RoutingFacts:
        """The current inputs of the policy. Unless ``timed``, the step time is omitted, so the policy only drains."""
        servers = tuple(
            ServerSpeed(
                **asdict(rate),
                memory_bytes=self._memory[server],
                allowed=server in self._allowed,
                more_byte_s=self._with_more.decide(list(samples)),
            )
            for server, (rate, samples) in enumerate(zip(self._rates_now(), self._samples, strict=True))
        )
        shards = tuple(
            ShardLoad(
                key=shard.key,
                num_bytes=shard.num_bytes,
                pushes_per_step=self._pushes_per_step[shard.key],
                server=shard.server,
                pinned=shard.pinned,
                samples_since_move=self._num_polls - self._moved_at.get(shard.key, -_NEVER),
            )
            for shard in self.route.shards
        )
        step_s = statistics.median(self._steps_s.values()) if timed and self._steps_s else 0.0
        known = [pair for pair, poll in self._unequal_at.items() if self._num_polls - poll <= _UNEQUAL_POLLS]
        return RoutingFacts(servers=servers, shards=shards, step_s=step_s, unequal=tuple(sorted(known)))

    def _apply(self, decision: RebalanceDecision) -> list[tuple[int, Move]]:
        """Queue the migrations of a decision and start the first ones."""
        self._waiting += decision.moves
        for move in decision.moves:
            self._unequal_at[move.source, move.target] = self._num_polls
        if decision.moves or decision.stuck != self._stuck:
            self._report(
                RouteEvent(
                    look=self._num_polls,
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


def _unmeasured(byte_s: float) -> RateEstimate:
    """The estimate for a server that has done no work yet, with unbounded uncertainty."""
    return RateEstimate(byte_s=byte_s, error_frac=1.0, low_s=0.0, high_s=math.inf)
