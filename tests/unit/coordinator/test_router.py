"""The router, table-driven: load reports and completed migrations in, messages out."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
import pytest
from ranks import as_read

from hpcps.coordinator.router import Router
from hpcps.core.config import RoutingConfig, RunConfig
from hpcps.core.layout import Route, TensorSpec
from hpcps.policy.routing import HELD_COPIES, PlaceShards
from hpcps.protocol.control import DrainTo, Move, Moved, RouteChange, ServerFacts, ServerLoad

SHARD_BYTES = 1 << 20
STEPS = 50


def make_route(num_servers: int, num_shards: int, *, servers: Sequence[int] = (), pins: Sequence[int] = ()) -> Route:
    tensors = [TensorSpec(name="w", numel=num_shards * SHARD_BYTES // 4, dtype="float32", param_group=0)]
    tensors += [
        TensorSpec(name="p", numel=SHARD_BYTES // 4, dtype="float32", param_group=0, server=pin) for pin in pins
    ]
    return PlaceShards(num_servers, shard_bytes=SHARD_BYTES, servers=servers).decide(tensors)


class Cluster:
    """A router and the messages in and out; loads follow from rates in ns a byte."""

    def __init__(
        self,
        route: Route,
        *,
        routing: RoutingConfig | None = None,
        rates: Sequence[float] = (),
        memory: int = 0,
    ) -> None:
        self.events: list[tuple[str, dict[str, Any]]] = []
        num_servers, routing = route.num_servers, routing or RoutingConfig()
        self.router = Router(
            RunConfig().replace(server_num=num_servers, routing=routing),
            route,
            facts=[
                ServerFacts(server=server, bytes_per_s=rates[server] if rates else 1e9, memory_bytes=memory)
                for server in reversed(range(num_servers))
            ],
            report=lambda event: self.events.append(as_read(event)),
        )

    def load(self, server: int, byte_ns: float, /, **fields: Any) -> list[tuple[int, Move]]:
        keys = [shard.key for shard in self.router.route.shards_of(server)]
        raw_bytes = len(keys) * SHARD_BYTES * STEPS
        load = ServerLoad(
            server=server,
            version=0,
            seconds=0.1 * STEPS,
            busy_s=byte_ns * 1e-9 * raw_bytes,
            raw_bytes=raw_bytes,
            keys=keys,
            pushes=[STEPS] * len(keys),
            memory_bytes=0,
            staleness=0.0,
        )
        return self.router.on_load(msgspec.structs.replace(load, **fields))

    def report_loads(self, *byte_ns: float) -> list[tuple[int, Move]]:
        """All servers that hold shards report."""
        messages = []
        for server, rate in enumerate(byte_ns):
            if self.router.route.shards_of(server):
                messages += self.load(server, rate)
        return messages

    def finish(self, move: Move) -> tuple[RouteChange, list[tuple[int, Move]]]:
        return self.router.on_moved(
            Moved(key=move.key, epoch=move.epoch, server=move.target, num_bytes=4 * SHARD_BYTES, seconds=0.01)
        )

    def finish_all(self, messages: list[tuple[int, Move]]) -> int:
        """Finish moves until none is under way; returns how many there were."""
        waiting, count = list(messages), 0
        while waiting:
            _, move = waiting.pop(0)
            waiting += self.finish(move)[1]
            count += 1
        assert self.router.is_idle
        return count

    def counts(self) -> list[int]:
        return [len(self.router.route.shards_of(server)) for server in range(self.router.route.num_servers)]


def test_a_slow_server_is_relieved_step_by_step() -> None:
    cluster = Cluster(make_route(2, 8))
    assert [cluster.report_loads(1, 1) for _ in range(3)] == [[], [], []]
    assert cluster.report_loads(1, 4) == []  # it might have been frozen for a moment
    assert cluster.load(0, 1) == []  # not all have reported
    messages = cluster.load(1, 4)
    assert messages == [(1, Move(key=1, epoch=1, target=0)), (1, Move(key=3, epoch=2, target=0))]
    assert not cluster.router.is_idle
    assert cluster.router.route.shards[1].server == 1  # until it has arrived
    # the second is there first
    change, further = cluster.finish(messages[1][1])
    assert change == RouteChange(epoch=2, key=3, server=0)
    assert further == [(1, Move(key=7, epoch=3, target=0))]
    shard = cluster.router.route.shards[3]
    assert (shard.server, shard.epoch, cluster.router.route.epoch) == (0, 2, 2)
    change, further = cluster.finish(messages[0][1])
    assert change == RouteChange(epoch=1, key=1, server=0)
    assert further == [] and not cluster.router.is_idle
    assert cluster.finish_all([(1, Move(key=7, epoch=3, target=0))]) == 1
    assert (cluster.counts(), cluster.router.route.epoch) == ([7, 1], 3)
    (route_event, route_fields), *moved = cluster.events
    assert (route_event, route_fields["keys"], route_fields["sources"]) == ("route", [1, 3, 7], [1, 1, 1])
    assert (route_fields["servers"], route_fields["num_bytes"], route_fields["look"]) == ([0] * 3, 3 * SHARD_BYTES, 5)
    assert route_fields["reason"].startswith("server 1 takes 16.8 ms of a step of 100.0 ms")
    assert moved[:2] == [
        ("moved", {"epoch": 2, "key": 3, "server": 0, "num_bytes": 4 * SHARD_BYTES, "seconds": 0.01}),
        ("moved", {"epoch": 1, "key": 1, "server": 0, "num_bytes": 4 * SHARD_BYTES, "seconds": 0.01}),
    ]


def test_at_most_two_migrations_are_in_flight() -> None:
    cluster = Cluster(make_route(2, 16))
    for _ in range(2):
        messages = cluster.report_loads(1, 4)
    assert len(messages) == 2
    seen = list(messages)
    while seen:
        _, further = cluster.finish(seen.pop(0)[1])
        assert len(further) <= 1
        seen += further
    assert cluster.counts() == [13, 3]


def test_no_decision_is_made_during_a_migration() -> None:
    cluster = Cluster(make_route(2, 16))
    cluster.report_loads(1, 4)
    messages = cluster.report_loads(1, 4)
    assert len(messages) == 2
    assert cluster.report_loads(9, 1) == cluster.report_loads(9, 1) == []
    assert len([event for event, _ in cluster.events if event == "route"]) == 1
    assert cluster.finish_all(messages) == 5


def test_a_shard_that_moved_stays_for_three_load_samples() -> None:
    cluster = Cluster(make_route(2, 4), routing=RoutingConfig(hold_intervals=3))
    cluster.report_loads(1, 4)
    assert cluster.finish_all(cluster.report_loads(1, 4)) == 1
    moved = cluster.events[0][1]["keys"]
    quiet = 0
    while not (messages := cluster.report_loads(9, 1)):
        quiet += 1
    assert quiet == 1  # the other ones may go at once
    assert moved[0] not in {move.key for _, move in messages}


def test_draining_empties_a_server_and_adding_one_relieves_the_others() -> None:
    cluster = Cluster(make_route(3, 12, servers=(0, 1)), routing=RoutingConfig(servers=(0, 1)))
    assert cluster.counts() == [6, 6, 0]
    for _ in range(4):
        assert cluster.report_loads(1, 1) == []  # the third may not hold shards yet
    messages = cluster.router.on_drain(DrainTo(rank=5, servers=[0, 1, 2]))
    assert {move.target for _, move in messages} == {2}
    cluster.finish_all(messages)
    assert cluster.counts() == [4, 4, 4]
    cluster.events.clear()
    assert cluster.finish_all(cluster.router.on_drain(DrainTo(rank=5, servers=[2, 0]))) == 4
    assert cluster.counts() == [6, 0, 6]
    assert cluster.events[0][1]["reason"] == "only servers [0, 2] may hold shards; moving to [0, 2]"
    for _ in range(4):
        assert cluster.report_loads(1, 1, 1) == []


def test_a_server_known_to_be_slow_is_relieved_further_on_less_evidence() -> None:
    cluster = Cluster(make_route(2, 64))
    for _ in range(4):
        cluster.report_loads(1, 1)
    assert cluster.report_loads(1, 2.5) == []
    assert cluster.finish_all(cluster.report_loads(1, 2.5)) == 14
    assert cluster.report_loads(1, 3.2) == []
    assert cluster.finish_all(cluster.report_loads(1, 3.2)) == 3  # far too little evidence for a first report
    assert cluster.counts() == [49, 15]


def test_a_change_within_an_interval_is_not_mistaken_for_a_lesser_one() -> None:
    cluster = Cluster(make_route(2, 64))
    for _ in range(4):
        cluster.report_loads(1, 1)
    assert cluster.report_loads(1, 2.5) == []
    assert cluster.finish_all(cluster.report_loads(1, 4)) == 19
    assert [cluster.report_loads(1, 4) for _ in range(9)] == [[]] * 9


def test_a_change_in_the_second_interval_is_not_mistaken_for_noise() -> None:
    cluster = Cluster(make_route(2, 64))
    assert cluster.report_loads(1, 1) == cluster.report_loads(1, 2.5) == []
    assert cluster.finish_all(cluster.report_loads(1, 4)) == 19
    assert [cluster.report_loads(1, 4) for _ in range(9)] == [[]] * 9


def test_draining_needs_no_load_sample() -> None:
    cluster = Cluster(make_route(3, 9), rates=(1e9, 1e9, 4e9))
    assert cluster.finish_all(cluster.router.on_drain(DrainTo(rank=5, servers=[1, 2]))) == 3
    assert cluster.counts() == [0, 3, 6]  # by what they said of themselves


def test_a_new_drain_request_during_a_migration() -> None:
    cluster = Cluster(make_route(3, 18))
    messages = cluster.router.on_drain(DrainTo(rank=5, servers=[0, 1]))
    assert [(move.key, move.target) for _, move in messages] == [(2, 0), (5, 1)]
    assert cluster.router.on_drain(DrainTo(rank=5, servers=[1, 2])) == []  # two are on their way
    first, further = cluster.finish(messages[0][1])
    assert (first.server, further) == (0, [])  # the others of server 2 stay now
    _, further = cluster.finish(messages[1][1])
    assert {source for source, _ in further} == {0}
    assert cluster.finish_all(further) == 7
    assert cluster.counts()[0] == 0


def test_pinned_shards_and_those_without_memory_stay() -> None:
    cluster = Cluster(make_route(2, 6, pins=[1]), memory=2 * HELD_COPIES * SHARD_BYTES - 1)
    messages = cluster.router.on_drain(DrainTo(rank=5, servers=[0]))
    assert cluster.finish_all(messages) == 1
    assert cluster.counts() == [5, 2]
    assert [fields["stuck"] for name, fields in cluster.events if name == "route"] == [[4]]
    cluster.events.clear()
    assert cluster.report_loads(1, 1) == [] == cluster.report_loads(1, 1)
    assert cluster.events == []  # reported once
    assert cluster.finish_all(cluster.router.on_drain(DrainTo(rank=5, servers=[0, 1]))) == 1  # balance is back
    assert cluster.events[0][1]["stuck"] == []


def test_a_server_without_a_report_keeps_its_rate() -> None:
    cluster = Cluster(make_route(2, 8))
    for _ in range(3):
        cluster.report_loads(1, 1)
    for _ in range(3):
        assert cluster.load(0, 1) == []
        assert cluster.load(1, 9, pushes=[1, 0, 0, 0]) == []  # too few to decide
        assert cluster.load(0, 1) == []
        assert cluster.load(1, 9, busy_s=0.0) == []


def test_a_shard_that_arrived_mid_interval_is_not_taken_for_rarely_pushed() -> None:
    cluster = Cluster(make_route(2, 8))
    cluster.report_loads(1, 4)
    cluster.finish_all(cluster.report_loads(1, 4))
    partial = [STEPS if shard.epoch == 0 else 3 for shard in cluster.router.route.shards_of(0)]
    cluster.load(0, 1, pushes=partial)
    assert all(shard.load == SHARD_BYTES for shard in cluster.router._policy.shards)
    cluster.load(0, 1, pushes=[STEPS // 2, *[STEPS] * 6])
    assert cluster.router._policy.shards[0].load == SHARD_BYTES / 2


def test_an_unused_server_gets_the_rate_correction_of_the_others() -> None:
    cluster = Cluster(make_route(3, 12, servers=(0, 1)), rates=(1e9, 1e9, 2e9))
    for _ in range(2):
        cluster.report_loads(3, 3)
    rate = cluster.router._policy.servers[2]
    assert rate.byte_s == pytest.approx(1.5e-9)


def test_memory_follows_the_latest_report() -> None:
    cluster = Cluster(make_route(2, 8), memory=8 * SHARD_BYTES)
    cluster.report_loads(1, 4)
    assert cluster.load(0, 1) == []
    messages = cluster.load(1, 4)
    assert cluster.finish_all(messages) == 1
    cluster.load(0, 1, memory_bytes=77)
    assert cluster.router._policy.servers[0].memory_bytes == 77
