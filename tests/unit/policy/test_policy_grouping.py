"""Choice of groups by the cost model, stalls, the pull wait limit and the choice of gradient path."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest

from hpcps.coordinator.cluster_facts import with_event, with_route
from hpcps.coordinator.regrouping import Regrouping
from hpcps.coordinator.speeds import Speeds
from hpcps.core.config import CompressionConfig, RunConfig, StalenessConfig
from hpcps.core.events import Event, GroupingEvent, GroupingKeptEvent, OptimizerEvent, TopologyEvent
from hpcps.core.layout import Grouping, Piece, Route, Shard
from hpcps.policy.cost_model import ClusterFacts, CostModel, WorkerFacts
from hpcps.policy.grouping import GroupingDecision, choose_groups
from hpcps.policy.local_steps import AUTO_PERIODS
from hpcps.policy.pull_wait import wait_limit_s

STEP_S, MODEL_BYTES, MBIT = 0.27, 5_000_000, 125_000
SIX, ALL = (2, 2, 2, 1, 1, 1), ((1, 2, 3, 4, 5, 6),)
HALVES, SINGLES = ((1, 2, 3), (4, 5, 6)), tuple((rank,) for rank in range(1, 7))


def workers_of(speeds: Sequence[int]) -> dict[int, WorkerFacts]:
    """Balanced."""
    return {rank: WorkerFacts(speed=s, num_samples=16 * s, step_s=STEP_S) for rank, s in enumerate(speeds, 1)}


def cluster_of(mbit: float, *, far: Sequence[int] = (), codec: str = "none", responses: str = "auto") -> ClusterFacts:
    """Six workers and the server, rank 0, on a host each; some behind an uplink of 100 Mb/s."""
    ranks, numel = (1, 2, 3, 4, 5, 6, 0), MODEL_BYTES // 4
    topology = TopologyEvent(
        hosts=tuple((rank,) for rank in ranks),
        num_nodes=6,
        link_bytes_per_s=(mbit * MBIT,) * 7,
        racks=tuple(int(rank in far) for rank in ranks),
        uplink_bytes_per_s=(100.0 * MBIT,) * 2 * bool(far),
    )
    pieces = (Piece(tensor=0, start=0, stop=numel, offset=0),)
    shard = Shard(key=0, server=0, dtype="float32", begin=0, numel=numel, pieces=pieces, codec=codec)
    facts = ClusterFacts(is_on_workers=False)
    for event in (topology, OptimizerEvent(on="workers", reason=""), OptimizerEvent(on="servers", reason="")):
        facts = with_event(facts, event)
    config = RunConfig(compression=CompressionConfig(responses=responses))
    return with_route(facts, Route(epoch=0, num_servers=1, shards=(shard,)), config, servers=(0,), rates=(2e9,))


def stalling(cluster: ClusterFacts, *, together: bool = False, stall_s: float = 1.0) -> ClusterFacts:
    """Each worker in one step of 20."""
    stalls = {rank: stall_s * np.eye(20)[0 if together else rank] for rank in range(1, 7)}
    return dataclasses.replace(cluster, stalls_s=stalls)


def choose(workers: Any, cluster: ClusterFacts, *, present: Any = None, period: int = 0, **options: Any) -> Grouping:
    """Without present groups, the workers are one group that has not been chosen."""
    held = Grouping.of(present or [sorted(workers)], generation=3, period=period)
    decision = GroupingDecision(grouping=held, follows_speeds=present is None)
    speeds = {rank: each.speed for rank, each in workers.items()}
    return choose_groups(CostModel(workers, cluster), speeds, decision, **options).grouping


def chosen(speeds: Sequence[int], cluster: ClusterFacts, **options: Any) -> Any:
    return tuple(sorted(choose(workers_of(speeds), cluster, **options).ranks))


# size, speeds by rank (ranks from 1), groups
BY_SPEED = [
    (0, (3, 2, 1, 1), [(1, 2), (3, 4)]),
    (0, (1, 1, 3, 2), [(3, 4), (1, 2)]),
    (0, (2, 2, 2, 1, 1, 1), [(1, 2, 3), (4, 5, 6)]),
    (0, (5,), [(1,)]),
    (0, (5, 1), [(1, 2)]),
    (0, (1, 1.2, 1.25), [(1, 2, 3)]),
    (0, (1, 1.3, 10, 10), [(3, 4), (1, 2)]),
    (0, (10, 4, 1, 1), [(1, 2), (3, 4)]),
    (0, (8, 8, 7, 1, 1), [(1, 2, 3), (4, 5)]),
    (0, (8, 8, 1, 1, 6), [(1, 2, 5), (3, 4)]),
    (3, (2, 2, 2, 1, 1, 1), [(1, 2, 3), (4, 5, 6)]),
    (3, (1, 2, 3, 4, 5, 6, 7), [(5, 6, 7), (1, 2, 3, 4)]),
    (3, (1, 2, 3, 4, 5), [(3, 4, 5), (1, 2)]),
    (8, (1, 2, 3), [(1, 2, 3)]),
    (3, (1,), [(1,)]),
    (1, (1, 2), [(2,), (1,)]),
    (1, (1, 3, 2, 1), [(2,), (3,), (1,), (4,)]),
    (0, (1, 1.2, 1.44, 1.73, 2.07, 2.49), [(5, 6), (3, 4), (1, 2)]),
]


@pytest.mark.parametrize(("size", "speeds", "groups"), BY_SPEED)
def test_groups_by_speed(size: int, speeds: tuple[float, ...], groups: list[tuple[int, ...]]) -> None:
    workers = {rank: WorkerFacts(speed) for rank, speed in enumerate(speeds, 1)}
    assert choose(workers, ClusterFacts(), size=size) == Grouping.of(groups, generation=4)


@pytest.mark.parametrize(
    ("speeds", "cluster", "groups"),
    [
        (SIX, ClusterFacts(), HALVES),
        (SIX, cluster_of(400_000), HALVES),
        (SIX, cluster_of(1000), ALL),
        (SIX, cluster_of(250), ALL),
        ((1,) * 6, ClusterFacts(), ALL),
        ((1,) * 6, cluster_of(1000), ALL),
        ((1,) * 6, cluster_of(1000, far=(4, 5, 6)), ALL),
        (SIX, cluster_of(1000, far=(2, 4, 6)), ALL),
        (SIX, cluster_of(1000, far=(4, 5, 6), codec="int8"), ALL),
        (SIX, cluster_of(1000, far=(4, 5, 6), codec="auto", responses="off"), ALL),
        (SIX, stalling(cluster_of(1000)), SINGLES),
        (SIX, stalling(cluster_of(1000), together=True), ALL),
        (SIX, stalling(cluster_of(100)), ALL),
        (SIX, stalling(cluster_of(1000, far=(4, 5, 6))), ALL),
        (SIX, stalling(cluster_of(1000, far=(2, 4, 6)), stall_s=2.5), ((1, 3, 5), (2, 4, 6))),
    ],
    ids=[
        "one host", "groups cost nothing", "fast links", "slow links", "equal on one host", "equal",
        "equal in two racks", "stale gradients cost more than the uplink", "a compressed sum hides", "so does auto",
        "stalls", "stalls at the same steps", "stalls, but the server's link is full", "stalls, but the uplink is full",
        "long stalls in racks across speeds",
    ],
)  # fmt: skip
def test_the_cost_model_chooses_the_groups(speeds: Sequence[int], cluster: ClusterFacts, groups: Any) -> None:
    assert chosen(speeds, cluster) == groups


def chosen_locally(cluster: ClusterFacts, *, size: int = 0, period: int = 0, present: Any = (ALL, 0)) -> Any:
    periods = [period] if period else AUTO_PERIODS
    grouping = choose(workers_of(SIX), cluster, size=size, periods=periods, present=present[0], period=present[1])
    return tuple(sorted(grouping.ranks)), grouping.period


def two_sites(mbit: float) -> ClusterFacts:
    racks = cluster_of(1000, far=(4, 5, 6))
    rates = tuple(dataclasses.replace(each, uplink_bytes_per_s=mbit * MBIT) for each in racks.rates)
    return dataclasses.replace(racks, rates=rates)


def two_hosts(mbit: float) -> ClusterFacts:
    flat = cluster_of(mbit)
    return dataclasses.replace(flat, hosts=((1, 2, 4), (3, 5, 6), (0,)), num_nodes=2, rates=flat.rates[:3])


@pytest.mark.parametrize(
    ("cluster", "expected"),
    [
        (ClusterFacts(), (ALL, 0)),
        (cluster_of(1000), (ALL, 0)),
        (cluster_of(250), (ALL, 0)),
        (cluster_of(1000, far=(4, 5, 6), codec="int8"), (ALL, 0)),
        (stalling(cluster_of(1000), together=True), (ALL, 0)),
        (two_sites(100), (HALVES, 8)),
        (two_sites(14), (HALVES, 16)),
        (two_sites(3.5), (HALVES, 64)),
        (two_hosts(80), (((1, 2, 4), (3, 5, 6)), 8)),
    ],
)
def test_local_steps_are_chosen_only_where_they_reach_a_loss_sooner(cluster: ClusterFacts, expected: Any) -> None:
    assert chosen_locally(cluster) == expected


@pytest.mark.parametrize("cluster", [ClusterFacts(), cluster_of(1000)])
def test_unbalanced_batch_sizes_are_no_reason_for_local_steps(cluster: ClusterFacts) -> None:
    workers = {rank: WorkerFacts(speed=s, num_samples=16, step_s=STEP_S / s) for rank, s in enumerate(SIX, 1)}
    assert choose(workers, cluster, periods=AUTO_PERIODS).ranks == ALL


def test_workers_that_stall_make_local_steps() -> None:
    groups, period = chosen_locally(stalling(cluster_of(1000)))
    assert len(groups) > 1 and period == 8


def test_given_sizes_and_periods_hold_and_a_period_stays_unless_another_gains() -> None:
    assert chosen_locally(cluster_of(1000), size=3) == (HALVES, 8)
    assert chosen_locally(cluster_of(1000, far=(2, 4, 6)), size=3, period=5) == (((1, 3, 5), (2, 4, 6)), 5)
    assert chosen_locally(cluster_of(1000), size=2, present=(HALVES, 8)) == (HALVES, 8)
    assert chosen_locally(two_sites(100), present=(HALVES, 16)) == (HALVES, 16)
    assert chosen_locally(two_sites(100), present=(HALVES, 128)) == (HALVES, 8)
    assert chosen_locally(cluster_of(1000), present=(HALVES, 8)) == (ALL, 0)


def test_groups_of_a_given_size_stay_within_racks() -> None:
    assert chosen(SIX, cluster_of(1000, far=(2, 4, 6)), size=3) == ((1, 3, 5), (2, 4, 6))
    assert chosen(SIX, cluster_of(1000), size=3) == HALVES
    assert chosen(SIX, cluster_of(1000, far=(2, 3, 4, 6)), size=2) == ((1, 5), (2, 3), (4, 6))


def test_workers_of_one_host_do_not_split_to_push_over_a_slow_link() -> None:
    slow = cluster_of(100)
    one_host = dataclasses.replace(slow, hosts=(*ALL, (0,)), num_nodes=1, rates=slow.rates[:2])
    assert chosen(SIX, stalling(one_host)) == ALL


def test_groups_in_force_stay_unless_others_gain() -> None:
    assert chosen(SIX, ClusterFacts(), present=ALL) == ALL
    assert chosen(SIX, cluster_of(1000), present=SINGLES) == ALL
    assert chosen(SIX, cluster_of(250), present=HALVES) == ALL


def idle_frac(num_clients: int, ratio: float) -> float:
    """Of a server whose clients stay away for ``ratio`` service times: Erlang's loss formula."""
    terms = [ratio**count / math.factorial(count) for count in range(num_clients + 1)]
    return terms[-1] / sum(terms)


@pytest.mark.parametrize(
    ("cluster", "groups", "seconds"),
    [
        (cluster_of(1000, far=(4, 5, 6)), ALL, STEP_S + 0.4 - 15 / 16 * STEP_S * 2 / 3),
        (cluster_of(1000, far=(4, 5, 6)), HALVES, 0.4),
        (cluster_of(1000, far=(4, 5, 6)), SINGLES, 3 * 0.4),
        (cluster_of(250), SINGLES, 6 * 0.16 / (1 - idle_frac(6, STEP_S * 2 / 3 / 0.16))),
        (stalling(ClusterFacts()), ALL, STEP_S + 6 / 20),
        (stalling(ClusterFacts()), SINGLES, STEP_S + 1 / 20),
    ],
)
def test_predictions_are_those_of_arithmetic(cluster: ClusterFacts, groups: Any, seconds: float) -> None:
    assert CostModel(workers_of(SIX), cluster, StalenessConfig()).predict(groups).seconds == pytest.approx(seconds)


@pytest.mark.slow
def test_groups_split_when_stalls_begin_and_merge_when_they_are_over() -> None:
    config = RunConfig(sync_mode="hybrid", heterogeneous=True, local_steps="off")
    events, workers = list[Event](), workers_of(SIX)
    regrouping = Regrouping(config, list(workers), report=events.append)
    speeds, sizes = Speeds(config.capacity, list(workers), report=events.append), []
    for step in range(700):
        speeds.update()
        regrouping.cluster = dataclasses.replace(cluster_of(1000), stalls_s=speeds.stalls_s())
        regrouping.consider(lambda: workers, measured=step > 20, index=step)
        sizes.append(len(regrouping.grouping.groups))
        regrouping.num_batches += 1
        for rank in workers:
            is_stalled = 50 < step < 300 and step % 20 == 3 * rank
            speeds.record(rank, [16, STEP_S + is_stalled])
    assert (sizes[50], sizes[-1]) == (1, 1)
    assert sizes[300] > 2
    assert isinstance(events[0], GroupingKeptEvent)
    assert "one group" in str(events[0])
    changes = [event for event in events if isinstance(event, GroupingEvent)]
    assert [event.generation for event in changes] == list(range(1, len(changes) + 1))
    assert len(changes) <= 4


@pytest.mark.parametrize(
    ("most_s", "step_s", "limit_s"), [(0.01, 0.004, 0.002), (0.01, 0.1, 0.01), (0.01, 2, 0.1), (0, 2, 1)]
)
def test_a_response_is_waited_for_only_while_that_is_cheap(most_s: float, step_s: float, limit_s: float) -> None:
    assert math.isclose(wait_limit_s(0.5, most_s, step_s), limit_s)


@pytest.mark.parametrize("size", [0, 3])
def test_the_reason_says_when_the_group_size_was_given(size: int) -> None:
    events = list[Event]()
    config = RunConfig(sync_mode="hybrid", local_steps="auto", sync_group_size=size)
    regrouping = Regrouping(config, ALL[0], report=events.append)
    regrouping.cluster = two_sites(100)
    regrouping.num_batches = 1
    assert regrouping.consider(lambda: workers_of(SIX), measured=True, index=1)
    reason = str(events[0])
    assert "in one group" in reason
    assert (f"--sync-group-size {size} forces this grouping" in reason) == bool(size)


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, 2])
@pytest.mark.parametrize("seed", range(4))
def test_noise_moves_no_worker_even_on_the_edge_of_a_class_but_a_change_does(seed: int, size: int) -> None:
    rng, events, error = np.random.default_rng(seed), list[Event](), 0.025
    speeds = np.exp(rng.uniform(0, 1, 8)) if size == 0 else np.ones(8)
    config = RunConfig(sync_mode="hybrid", heterogeneous=True, local_steps="off", sync_group_size=size)
    regrouping = Regrouping(config, range(8), report=events.append)

    def facts() -> dict[int, WorkerFacts]:
        seen = speeds * np.exp(rng.normal(0, error, 8))
        return {rank: WorkerFacts(speed, error, round(100 * speed), STEP_S) for rank, speed in enumerate(seen)}

    def run(num_steps: int) -> int:
        for step in range(num_steps):
            regrouping.consider(facts, measured=True, index=step)
            regrouping.num_batches += 1
        return regrouping.grouping.generation

    first = run(2)
    assert run(3000) == first
    fast, slow = regrouping.grouping.ranks[0][0], regrouping.grouping.ranks[-1][0]
    speeds[[fast, slow]] = 10.0
    assert (run(11), regrouping.grouping.ranks[0]) == (first + 1, tuple(sorted((fast, slow))))
