"""The router under any order of load reports, requests and completions: every shard is in one place, and fits there."""

from __future__ import annotations

import dataclasses

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from hpcps.coordinator.router import MAX_IN_FLIGHT, Router
from hpcps.core.config import RoutingConfig, RunConfig
from hpcps.core.layout import Route, TensorSpec
from hpcps.policy.routing import HELD_COPIES, PlaceShards
from hpcps.protocol.control import DrainTo, Move, Moved, RouteChange, ServerFacts, ServerLoad

STEPS = 20


class Routing(RuleBasedStateMachine):
    """Servers as the messages make them, beside the router's own picture."""

    router: Router
    held: dict[int, int]
    """Server of every shard, by the messages alone."""
    free: list[int]
    """Shards for which each server still has memory; those on their way are where they were."""
    in_progress: dict[int, tuple[int, Move]]
    worker_route: Route

    @initialize(
        num_shards=st.integers(1, 24),
        num_servers=st.integers(1, 4),
        pins=st.lists(st.integers(0, 3), max_size=3),
        spare=st.integers(0, 8),
        hold=st.integers(0, 3),
        first=st.integers(1, 4),
    )
    def start(self, num_shards: int, num_servers: int, pins: list[int], spare: int, hold: int, first: int) -> None:
        tensors = [TensorSpec(name="w", numel=256 * num_shards, dtype="float32", param_group=0)]
        tensors += [
            TensorSpec(name="p", numel=256, dtype="float32", param_group=0, server=pin % num_servers) for pin in pins
        ]
        servers = tuple(range(min(first, num_servers)))
        route = PlaceShards(num_servers, shard_bytes=1024, servers=servers).decide(tensors)
        self.num_servers = num_servers
        self.free = [spare] * num_servers
        self.router = Router(
            RunConfig(routing=RoutingConfig(servers=servers, hold_intervals=hold)),
            route,
            facts=[
                ServerFacts(server=server, bytes_per_s=1e6, memory_bytes=self.memory(server))
                for server in range(num_servers)
            ],
            report=lambda event: None,
        )
        self.worker_route = route
        self.allowed = set(servers)
        self.held = {shard.key: shard.server for shard in route.shards}
        self.in_progress = {}
        self.epoch = 0

    def memory(self, server: int) -> int:
        """What a server says of its memory; 0 would be unknown."""
        return max(1, self.free[server] * HELD_COPIES * 1024)

    def take(self, messages: list[tuple[int, Move]]) -> None:
        """Moves sent to servers: each goes to the one that has the shard, for one that has memory for it."""
        for server, move in messages:
            assert self.held[move.key] == server != move.target
            assert move.key not in self.in_progress
            assert self.free[move.target] > sum(each.target == move.target for _, each in self.in_progress.values())
            assert not self.worker_route.shards[move.key].pinned
            assert move.target in self.allowed
            assert move.epoch == self.epoch + 1
            self.epoch = move.epoch
            self.in_progress[move.key] = (server, move)

    @rule(server=st.integers(0, 3), byte_ns=st.sampled_from([1e3, 1.2e3, 4e3]), rare=st.booleans())
    def load(self, server: int, byte_ns: float, rare: bool) -> None:
        server %= self.num_servers
        keys = [key for key, holder in sorted(self.held.items()) if holder == server]
        if not keys:
            return
        raw_bytes = sum(self.worker_route.shards[key].num_bytes for key in keys) * STEPS
        self.take(
            self.router.on_load(
                ServerLoad(
                    server=server,
                    version=0,
                    seconds=1.0,
                    busy_s=byte_ns * 1e-9 * raw_bytes,
                    raw_bytes=raw_bytes,
                    keys=keys,
                    pushes=[1 if rare and key % 3 == 0 else STEPS for key in keys],
                    memory_bytes=self.memory(server),
                    staleness=0.0,
                )
            )
        )

    @rule(slow=st.integers(0, 3))
    def report_load_twice(self, slow: int) -> None:
        """Two load samples that agree, so that something moves."""
        for _ in range(2):
            for server in range(self.num_servers):
                self.load(server, 8e3 if server == slow else 1e3, False)

    @rule(servers=st.sets(st.integers(0, 3), min_size=1))
    def drain(self, servers: set[int]) -> None:
        self.allowed = {server % self.num_servers for server in servers}
        self.take(self.router.on_drain(DrainTo(rank=9, servers=sorted(self.allowed))))

    @precondition(lambda self: self.in_progress)
    @rule(pick=st.integers(0, 99))
    def finish(self, pick: int) -> None:
        key = sorted(self.in_progress)[pick % len(self.in_progress)]
        source, move = self.in_progress.pop(key)
        self.held[key] = move.target
        self.free[source] += 1
        self.free[move.target] -= 1
        change, messages = self.router.on_moved(
            Moved(key=key, epoch=move.epoch, server=move.target, num_bytes=1, seconds=0.0)
        )
        self.tell_workers(change)
        self.take(messages)

    def tell_workers(self, change: RouteChange) -> None:
        self.worker_route = self.worker_route.with_shard_on(change.key, server=change.server, epoch=change.epoch)

    @rule()
    def finish_all(self) -> None:
        """Everything that is under way arrives: then no server that shall be empty could have been emptied further."""
        while self.in_progress:
            self.finish(0)
        assert self.router.is_idle
        left = [shard for shard in self.router.route.shards if shard.server not in self.allowed and not shard.pinned]
        assert not left or not any(self.free[server] for server in self.allowed)

    @invariant()
    def all_pictures_agree(self) -> None:
        if not hasattr(self, "held"):
            return
        route = self.router.route
        assert {shard.key: shard.server for shard in route.shards} == self.held
        assert self.worker_route.shards == route.shards
        assert len(self.in_progress) <= MAX_IN_FLIGHT
        assert route.epoch <= self.epoch
        assert self.router.is_idle or self.in_progress
        epochs = [shard.epoch for shard in route.shards if shard.epoch]
        assert len(set(epochs)) == len(epochs)
        assert all(
            dataclasses.replace(shard, server=0, epoch=0) == dataclasses.replace(same, server=0, epoch=0)
            for shard, same in zip(route.shards, self.worker_route.shards, strict=True)
        )


Routing.TestCase.settings = settings(deadline=None, max_examples=80, stateful_step_count=40, derandomize=True)
TestRouting = Routing.TestCase
