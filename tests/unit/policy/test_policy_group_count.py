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
from hpcps.coordinator.stalls import Stalls
from hpcps.core.config import CompressionConfig, RunConfig, StalenessConfig
from hpcps.core.events import Event, GroupingEvent, GroupingKeptEvent, OptimizerEvent, TopologyEvent
from hpcps.core.layout import Group, Grouping, Piece, Route, Shard
from hpcps.policy.capacity import TimedStep
from hpcps.policy.cost_model import ClusterFacts, CostModel, WorkerFacts
from hpcps.policy.group_count import ChooseGroups, ChooseLocalGroups
from hpcps.policy.grouping import GroupWorkers
from hpcps.policy.paths import choose_path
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


def chosen(speeds: Sequence[int], cluster: ClusterFacts, *, size: int = 0, present: Any = None, **options: Any) -> Any:
    workers, config = workers_of(speeds), RunConfig(sync_mode="hybrid", sync_group_size=size)
    by_speed = GroupWorkers("hybrid", size).decide(dict(enumerate(speeds, 1)), generation=1, workers=workers)
    options = {"is_first": present is None, **options}
    decision = ChooseGroups(config.staleness, size).decide(by_speed, workers, cluster, present=present, **options)
    return tuple(sorted(group.workers for group in decision.grouping.groups))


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
    by_speed = GroupWorkers("hybrid", size).decide(dict(enumerate(SIX, 1)), generation=1)
    groups = tuple(Group(index=index, workers=each) for index, each in enumerate(present[0]))
    held = Grouping(generation=0, groups=groups, period=present[1])
    grouping = ChooseLocalGroups(size, period).decide(by_speed, workers_of(SIX), cluster, present=held).grouping
    return tuple(sorted(group.workers for group in grouping.groups)), grouping.period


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
    by_speed = GroupWorkers("hybrid", 0).decide(dict(enumerate(SIX, 1)), generation=1)
    whole = Grouping(generation=0, groups=(Group(index=0, workers=ALL[0]),))
    assert ChooseLocalGroups(0, 0).decide(by_speed, workers, cluster, present=whole).grouping.groups == whole.groups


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
    others = ((1, 5), (2, 6), (3,), (4,))
    assert chosen(SIX, cluster_of(1000, far=(2, 4, 6)), size=2, present=others) == others


def test_workers_of_one_host_do_not_split_to_push_over_a_slow_link() -> None:
    slow = cluster_of(100)
    one_host = dataclasses.replace(slow, hosts=(*ALL, (0,)), num_nodes=1, rates=slow.rates[:2])
    assert chosen(SIX, stalling(one_host)) == ALL


def test_groups_in_force_stay_unless_others_gain() -> None:
    assert chosen(SIX, ClusterFacts(), present=ALL) == ALL
    assert chosen(SIX, cluster_of(1000), present=SINGLES) == ALL
    assert chosen(SIX, cluster_of(250), is_first=False) == ALL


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


def test_only_lone_long_steps_are_stalls() -> None:
    stalls = Stalls([1, 2, 3])
    stalls.record(1, [TimedStep(work=n, seconds=0.1 * n) for n in [3, 5] * 20])  # the warm-up's sizes
    stalls.record(2, [TimedStep(work=1, seconds=s) for s in [0.3] * 20 + [0.9] * 20])  # another speed
    stalls.record(3, [TimedStep(work=1, seconds=s) for s in [0.01, 0.09] * 10 + [0.3, 1.3, 0.3] * 2])
    assert stalls.recent() == {}, "two are accidents"
    stalls.record(3, [TimedStep(work=1, seconds=s) for s in [0.3, 1.3] + [0.3] * 12])
    assert {rank: round(sum(each), 6) for rank, each in stalls.recent().items()} == {1: 0, 2: 0, 3: 3}
    for rank in (1, 2, 3):
        stalls.record(rank, [TimedStep(work=1, seconds=0.3)] * 300)
    assert stalls.recent() == {}, "they are forgotten"


@pytest.mark.slow
def test_groups_split_when_stalls_begin_and_merge_when_they_are_over() -> None:
    config = RunConfig(sync_mode="hybrid", heterogeneous=True, local_steps="off")
    events, workers = list[Event](), workers_of(SIX)
    regrouping = Regrouping(config, list(workers), report=events.append)
    regrouping.cluster, sizes = cluster_of(1000), []
    for step in range(700):
        regrouping.consider(lambda: workers, measured=step > 20, index=step)
        sizes.append(len(regrouping.grouping.groups))
        for rank in workers:
            regrouping.assign(rank, regrouping.grouping.generation)
            is_stalled = 50 < step < 300 and step % 20 == 3 * rank
            regrouping.stalls.record(rank, [TimedStep(work=16, seconds=STEP_S + is_stalled)])
    assert (sizes[50], sizes[-1]) == (1, 1)
    assert sizes[300] > 2
    assert isinstance(events[0], GroupingKeptEvent)
    assert "one group" in str(events[0])
    changes = [event for event in events if isinstance(event, GroupingEvent)]
    assert [event.generation for event in changes] == list(range(1, len(changes) + 1))
    assert len(changes) <= 4


@pytest.mark.parametrize(
    ("own", "blocked_frac", "path"), [(2.0, 0.0, "rma"), (0.96, 0.2, "rma"), (0.95, 0.0, "p2p"), (2.0, 0.9, "p2p")]
)
def test_the_first_path_is_preferred_within_five_percent(own: float, blocked_frac: float, path: str) -> None:
    assert choose_path({"rma": own, "p2p": 1.0}, blocked_frac=blocked_frac)[0] == path


@pytest.mark.parametrize(
    ("most_s", "step_s", "limit_s"), [(0.01, 0.004, 0.002), (0.01, 0.1, 0.01), (0.01, 2, 0.1), (0, 2, 1)]
)
def test_a_response_is_waited_for_only_while_that_is_cheap(most_s: float, step_s: float, limit_s: float) -> None:
    assert math.isclose(wait_limit_s(0.5, most_s, step_s), limit_s)


@pytest.mark.parametrize("size", [0, 3])
def test_the_reason_says_when_the_group_size_was_given(size: int) -> None:
    by_speed = GroupWorkers("hybrid", size).decide(dict(enumerate(SIX, 1)), generation=1)
    whole = Grouping(generation=0, groups=(Group(index=0, workers=ALL[0]),))
    reason = ChooseLocalGroups(size, 0).decide(by_speed, workers_of(SIX), two_sites(100), present=whole).reason
    assert "in one group" in reason
    assert (f"--sync-group-size {size} forces this grouping" in reason) == bool(size)
