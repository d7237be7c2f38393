"""The pure parts of the two-hop exchange: placement, chunking, and when links are measured."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpcps.compression.rules import CodecLimits
from hpcps.core.config import CompressionConfig, RunConfig
from hpcps.core.units import KiB, MiB
from hpcps.errors import ConfigError
from hpcps.exchange.plan import ALIGN_ELEMS, Segment, assign_chunks, cut_segment
from hpcps.exchange.planner import Topology, find_topology, make_plan
from hpcps.policy.chunk_placement import (
    HostRates,
    Volume,
    chunk_bytes,
    in_flight_bytes,
    place_chunks,
    plan_chunk_bytes,
    wake_interval_s,
)
from hpcps.policy.optimizer_place import OptimizerFacts, place_optimizer
from hpcps.policy.remeasure import KEPT_ROUNDS, RemeasureLinks, RoundTimes


def links(*rates: float) -> list[HostRates]:
    return [HostRates(link_bytes_per_s=rate) for rate in rates]


def plain(num_nodes: int, num_bytes: float = 1.0) -> Volume:
    return Volume(raw_bytes=num_bytes, push_bytes=(num_bytes,) * num_nodes, response_bytes=num_bytes)


@pytest.mark.parametrize(("n", "k"), [(3, 0), (4, 1), (6, 2), (8, 1), (4, 4)])
def test_equal_links_take_the_known_optimum(n: int, k: int) -> None:
    ring_s = 2 * (n - 1) / n
    found = place_chunks(links(*[1.0] * (n + k)), plain(n))
    assert found.seconds == pytest.approx(ring_s * n * n / (n * n + k * n - 2 * k))
    assert sum(found.fractions) == pytest.approx(1)


def test_a_slow_link_sums_nothing_and_carries_its_own_gradient_once() -> None:
    found = place_chunks(links(4, 4, 4, 1, 4), plain(4))
    assert (found.fractions[3], found.seconds) == (0, pytest.approx(1))


def test_a_fast_server_sums_all() -> None:
    assert place_chunks(links(1, 1, 1, 1, 8), plain(4)).fractions == pytest.approx((0, 0, 0, 0, 1))


def test_a_slow_cpu_sums_less() -> None:
    slow = place_chunks([*links(1, 1, 1, 1), HostRates(link_bytes_per_s=1, sum_bytes_per_s=0.25)], plain(4))
    assert slow.fractions[4] == pytest.approx(0.25 * place_chunks(links(*[1] * 5), plain(4)).fractions[4], rel=0.1)


@pytest.mark.slow
@given(st.lists(st.floats(0.1, 100), min_size=3, max_size=8), st.integers(2, 3), st.data())
def test_no_other_placement_is_faster(rates: list[float], n: int, data: st.DataObject) -> None:
    other = data.draw(st.lists(st.floats(0.01, 1), min_size=len(rates), max_size=len(rates)))
    loads = [(1 + (n - 2) * f if host < n else n * f) for host, f in enumerate(each / sum(other) for each in other)]
    found = place_chunks(links(*rates), plain(n))
    assert found.seconds <= max(load / rate for load, rate in zip(loads, rates, strict=True)) * (1 + 1e-6)


def test_chunks_and_bytes_in_flight_follow_the_link() -> None:
    assert [chunk_bytes(mbit * 1e6 / 8) for mbit in (10, 250, 10_000, 400_000)] == [
        62 * KiB,
        62 * KiB,
        1984 * KiB,
        4 * MiB,
    ]
    assert [in_flight_bytes(rate, 100_000) for rate in (1e6, 50e6, 1e10)] == [400_000, 800_000, 1_600_000]
    assert [plan_chunk_bytes(mbit * 1e6 / 8) // KiB for mbit in (10, 250, 1000)] == [62, 124, 248]
    assert [wake_interval_s(mbit * 1e6 / 8) for mbit in (250, 10_000)] == [0.003, 0.0]


@given(st.integers(1, 100_000), st.integers(0, 5000))
def test_chunks_cover_a_segment_once(numel: int, most: int) -> None:
    ranges = list(cut_segment(numel, most))
    assert [begin for begin, _ in ranges] == [0, *(end for _, end in ranges[:-1])]
    assert ranges[-1][1] == numel
    assert all(begin % ALIGN_ELEMS == 0 and 0 < end - begin <= max(most, ALIGN_ELEMS) for begin, end in ranges)


def test_every_prefix_is_divided_by_the_fractions() -> None:
    assert assign_chunks([1] * 8, [0.5, 0.25, 0.0, 0.25]) == [0, 1, 3, 0, 0, 1, 3, 0]


def test_servers_beside_workers_sum_nothing() -> None:
    hosts = {0: 0, 1: 1, 2: 1, 3: 0, 4: 0, 5: 2}
    assert find_topology([3, 4, 5], [0, 1, 2], hosts.__getitem__) == Topology(nodes=((3, 4), (5,)), servers=((1, 2),))


def test_chunks_leave_in_the_order_of_backward_and_nodes_sum_at_their_delegates() -> None:
    segment = Segment(numel=4096, dtype="float32", push=("none", "none"), response="none")
    topology = Topology(nodes=((1, 2), (3,)), servers=((0,),))
    plan, _ = make_plan(
        topology, links(1e9, 1e9, 1e9), [segment], ready_at=lambda _, begin, end: begin % 2048, most_bytes=4096
    )
    assert [chunk.begin for chunk in plan.chunks] == [2048, 0, 3072, 1024]
    for number, chunk in enumerate(plan.chunks):
        assert chunk.aggregator in (0, plan.delegate(0, number), plan.delegate(1, number))


@pytest.mark.parametrize(("codec", "num_chunks"), [("none", 49), ("fp16", 25), ("int8", 13), ("topk:0.01", 13)])
def test_compression_gives_fewer_chunks_instead_of_smaller_messages(codec: str, num_chunks: int) -> None:
    topology = Topology(nodes=tuple((rank,) for rank in range(2, 8)), servers=((0,), (1,)))
    segment = Segment(numel=1_258_880, dtype="float32", push=(codec,) * 6, response=codec)
    plan, _ = make_plan(topology, links(*[1e9] * 8), [segment], ready_at=lambda _, begin, end: begin)
    assert len(plan.chunks) == num_chunks
    assert {chunk.aggregator for chunk in plan.chunks} == set(range(8))


def asks(monitor: RemeasureLinks, transfer_s: float, wait_s: float, *, now_s: float, num_rounds: int = 20) -> bool:
    times = RoundTimes(transfer_s=transfer_s, wait_s=wait_s, step_s=0.3 + wait_s)
    return any(monitor.decide(times, now_s=now_s) for _ in range(num_rounds))


@pytest.mark.parametrize(
    ("transfer_s", "wait_s", "now_s", "expected"),
    [
        (0.6, 0.4, 20, True),  # a link became slow
        (0.22, 0.02, 20, True),  # it recovered
        (0.6, 0.4, 5, False),  # too soon after the last measurement
        (0.3, 0.2, 20, False),  # a shorter backward hides less
        (0.6, 0.1, 20, False),  # a longer one
        (0.3, 0.1, 1000, True),  # steps wait, and nobody has measured for long
    ],
)
def test_when_links_are_measured_again(transfer_s: float, wait_s: float, now_s: float, expected: bool) -> None:
    monitor = RemeasureLinks()
    monitor.note_measured(now_s=0.0, cost_s=1.0)
    assert not asks(monitor, 0.3, 0.1, now_s=1.0)
    assert asks(monitor, transfer_s, wait_s, now_s=now_s) == expected


def test_slow_rounds_start_a_measurement_only_once_they_have_cost_as_much() -> None:
    monitor = RemeasureLinks()
    monitor.note_measured(now_s=0.0, cost_s=1.0)
    for _ in range(10):
        assert not asks(monitor, 0.1, 0.02, now_s=20.0)
        assert not asks(monitor, 0.16, 0.08, now_s=20.0, num_rounds=8)
    assert asks(monitor, 2.0, 1.9, now_s=20.0, num_rounds=KEPT_ROUNDS)


INT8 = CompressionConfig(rules=("*=int8",))


@pytest.mark.parametrize(
    ("settings", "facts", "on_servers", "reason"),
    [
        ({}, {}, False, "one group"),
        ({"sync_mode": "hybrid"}, {}, True, "several groups"),
        ({"sync_mode": "hybrid", "local_steps": "auto"}, {}, False, "its own optimizer"),
        ({"sync_mode": "async"}, {}, True, "several groups"),
        ({"sync_mode": "async"}, {"num_workers": 1}, False, "the job has only one"),
        ({"optimizer_on": "servers"}, {}, True, "optimizer_on"),
        ({"overlap": 1}, {}, True, "overlap"),
        ({}, {"is_sharded": True}, True, "sharded"),
        ({}, {"lacks_memory": True}, True, "memory"),
        ({}, {"has_narrow_params": True}, True, "master weights"),
        ({}, {"has_narrow_params": True, "is_portable": False}, False, "one group"),
        ({"optimizer_on": "workers"}, {"has_narrow_params": True, "lacks_memory": True}, False, "one group"),
        ({"compression": INT8}, {}, False, "one group"),
        ({"compression": INT8}, {"num_optimizers": 2}, True, "several optimizers"),
        ({}, {"has_slow_servers": True}, True, "emulated"),
    ],
)
def test_where_the_optimizer_runs(settings: dict, facts: dict, on_servers: bool, reason: str) -> None:
    place = place_optimizer(RunConfig(**settings), OptimizerFacts(**{"num_workers": 2, **facts}))
    assert (place.on_servers, reason in place.reason) == (on_servers, True)


@pytest.mark.parametrize(
    ("settings", "why"), [({"sync_mode": "hybrid"}, "several groups"), ({"overlap": 1}, "overlap")]
)
def test_workers_are_refused_where_servers_are_needed(settings: dict, why: str) -> None:
    with pytest.raises(ConfigError, match=f"cannot accept optimizer_on=workers: .*{why}.*; leave it at auto"):
        place_optimizer(RunConfig(optimizer_on="workers", **settings), OptimizerFacts(num_workers=2))


def test_scaled_gradients_travel_as_bf16_in_place_of_fp16():
    limits = CodecLimits()
    assert limits.decide("fp16") == ("fp16", "")
    assert [limits.note_scaled(), limits.note_scaled()] == [True, False]
    assert [limits.decide(codec)[0] for codec in ("fp16", "int8", "topk:0.01")] == ["bf16", "int8", "topk:0.01"]


@pytest.mark.parametrize(
    ("discarded", "changes_at"),
    [([0, 2, 4, 6], [4]), ([0, 1, 2, 3, 4], []), ([0, 2000, 4000, 6000], [])],
    ids=["every other step", "a loss scaler starts", "a loss scaler goes on"],
)
def test_sparse_codecs_are_replaced_only_after_regular_discards(discarded, changes_at):
    limits = CodecLimits()
    assert [number for number in discarded if limits.note_discard(number)] == changes_at
    for codec in ("topk:0.01", "onebit"):
        assert limits.decide(codec)[0] == ("int8" if changes_at else codec)
    assert limits.decide("fp16")[0] == "fp16"
