"""Server rates from load samples, and the resulting shard migrations."""

from __future__ import annotations

import math
import random
from dataclasses import replace

import pytest

from hpcps.core.config import RoutingConfig
from hpcps.core.units import MiB
from hpcps.policy.rebalance import SIGMAS, Rebalance, RebalanceDecision, ServerSpeed, ShardLoad, ShardMove
from hpcps.policy.routing import HELD_COPIES

NS = 1e-9


def measured(samples: list[tuple[float, float]]) -> ServerSpeed:
    """A server with these loads and times per byte."""
    speed = ServerSpeed(byte_s=1.0)
    for load, byte_s in samples:
        speed.add_sample(busy_s=byte_s * load, load=load, step_s=1.0)
    return speed


# load samples in ns per byte, the newest last; estimate
LOAD_SAMPLES = [
    ([3.0], 3.0),
    ([1.0] * 8 + [4.0], 1.0),  # one load sample may be a freeze
    ([1.0] * 8 + [30.0, 1.0], 1.0),
    ([1.0] * 8 + [2.5, 4.0], 4.0),  # slowed in the middle of an interval
    ([1.0] * 8 + [2.5, 4.0, 4.0], 4.0),
    ([1.0, 1.1, 0.9, 1.05, 0.95], 1.0),
    ([1.0] * 40 + [1.1] * 4, 1.1),
]


@pytest.mark.parametrize(("load_samples", "byte_ns"), LOAD_SAMPLES)
def test_estimates(load_samples: list[float], byte_ns: float) -> None:
    assert measured([(1, ns * NS) for ns in load_samples]).byte_s / NS == pytest.approx(byte_ns)


# load and ns a byte of each load sample, the newest last; ns a byte under higher load, 0: unknown
WITH_MORE = [
    ([], 0.0),
    ([(32, 1.0)], 0.0),
    ([(32, 1.0), (32, 4.0), (32, 4.0)], 0.0),  # no larger load was seen
    ([(32, 4.0), (32, 4.0), (13, 1.0)], 4.0),
    ([(32, 10.0), (13, 1.0), (13, 1.0), (13, 1.0)], 0.0),  # one load sample may be of a freeze
    (
        [(32, 1.0), (32, 4.0), (32, 4.0), (32, 4.4), (20, 3.0), (13, 1.0), (13, 1.0)],
        4.0,
    ),  # the last three under higher load
    ([(32, 4.0), (32, 4.0), (13, 4.0), (13, 1.0)], 4.0),  # one load sample may be of both loads
    ([(32, 4.0), (32, 4.0), (13, 4.0), (13, 3.9), (13, 1.0)], 0.0),  # it was as slow at this load too
    ([(32, 1.0), (32, 1.0), (13, 1.0), (13, 1.0)], 0.0),  # as fast under higher load
    ([(14, 4.0), (14, 4.0), (13, 1.0)], 0.0),  # hardly more
    ([(32, 4.0)] * 2 + [(13, 1.0)] * 16, 4.0),
    ([(32, 4.0)] * 2 + [(13, 1.0)] * 17, 0.0),  # long ago
    ([(32, 4.0)] * 2 + [(13, 1.0)] * 17 + [(32, 4.0)] + [(13, 1.0)] * 32, 4.0),  # it recovered
    ([(32, 4.0)] * 2 + [(13, 1.0)] * 17 + [(32, 4.0)] + [(13, 1.0)] * 33, 0.0),
]


@pytest.mark.parametrize(("load_samples", "byte_s"), WITH_MORE)
def test_rates_under_higher_load(load_samples: list[tuple[float, float]], byte_s: float) -> None:
    assert measured([(load, ns * NS) for load, ns in load_samples]).more_byte_s == pytest.approx(byte_s * NS)


def test_a_server_that_was_slower_under_load_is_assigned_by_that_rate() -> None:
    fast, limited = server(), server()
    limited = replace(limited, more_byte_s=4 * NS)
    assert len(decide([fast, server()], shards(60, 4)).moves) == 28
    moves = decide([fast, limited], shards(60, 4)).moves
    assert len(moves) == 8, "then 52 at 1 and 12 at 4"
    assert decide([fast, limited], shards(51, 13)).moves == ()


@pytest.mark.slow
@pytest.mark.parametrize("noise", [0.03, 0.1, 0.2])
def test_the_error_is_not_understated(noise: float) -> None:
    rng = random.Random(f"error {noise}")
    outside = 0
    for _ in range(300):
        rate = measured([(1, math.exp(rng.gauss(0, noise))) for _ in range(rng.randint(2, 16))])
        outside += abs(math.log(rate.byte_s)) > SIGMAS * rate.error_frac
    assert outside <= (1 if noise <= 0.1 else 9)  # more noise than is assumed before there are load samples


def server(
    byte_ns: float = 1.0,
    *,
    allowed: bool = True,
    memory: int = 0,
    error: float = 0.0,
) -> ServerSpeed:
    return ServerSpeed(
        byte_s=byte_ns * NS,
        error_frac=error,
        memory_bytes=memory or math.inf,
        allowed=allowed,
    )


def shards(*held: int, size: int = MiB, pushes: float = 1.0, load_samples: int = 1 << 30) -> list[ShardLoad]:
    """So many equal shards on each server, keys in order."""
    servers = [index for index, count in enumerate(held) for _ in range(count)]
    return [
        ShardLoad(key=key, num_bytes=size, load=size * pushes, server=at, moved_at=-load_samples)
        for key, at in enumerate(servers)
    ]


def with_fields(shard: ShardLoad, **fields: float) -> ShardLoad:
    return replace(shard, **{"load": fields.get("num_bytes", shard.load)} | fields)


def policy_of(
    servers: list[ServerSpeed], held: list[ShardLoad], *, step_s: float = 0.1, config: RoutingConfig | None = None
) -> Rebalance:
    return Rebalance(config or RoutingConfig(), [replace(each, step_s=step_s) for each in servers], held)


def decide(servers: list[ServerSpeed], held: list[ShardLoad], **options) -> RebalanceDecision:
    return policy_of(servers, held, **options).decide()


def ends(decision: RebalanceDecision) -> list[tuple[int, int, int]]:
    return [(move.key, move.source, move.target) for move in decision.moves]


# ns a byte of each server, shards of 1 MiB on each, shards on each after the moves, beginning of the reason
BALANCES = [
    ([1, 1], [8, 8], [8, 8], "moving a shard off server 0 would gain nothing"),
    ([1, 1], [6, 5], [6, 5], "moving a shard off server 0 would gain nothing"),
    ([1, 1], [6, 4], [5, 5], "server 0 takes 6.3 ms of a step of 100.0 ms; moving 1 shard would save 17% of that"),
    (
        [1, 4],
        [32, 32],
        [51, 13],
        "server 1 takes 134.2 ms of a step of 200.0 ms; moving 19 shards would save 59% of that",
    ),
    ([1, 1, 1], [30, 30, 0], [20, 20, 20], "server 0 takes 31.5 ms"),
    ([4, 4, 1], [10, 10, 10], [5, 5, 20], "server 0 takes 41.9 ms"),
    (
        [1, 1.05],
        [40, 40],
        [40, 40],
        "server 1 takes 44.0 ms of a step of 200.0 ms; moving 1 shard would save 2% of that",
    ),
    ([1, 1], [3, 1], [3, 1], "servers take 3.1% of a step and are not a bottleneck"),
]


@pytest.mark.parametrize(("rates", "held", "after", "reason"), BALANCES)
def test_balances(rates: list[float], held: list[int], after: list[int], reason: str) -> None:
    step_s = 0.2 if max(held) > 30 else 0.1
    decision = decide([server(rate) for rate in rates], shards(*held), step_s=step_s)
    counts = list(held)
    for move in decision.moves:
        counts[move.source] -= 1
        counts[move.target] += 1
    assert counts == after
    assert decision.reason.startswith(reason), decision.reason
    assert decision.stuck == ()


def test_the_reason_gives_gain_and_cost() -> None:
    decision = decide([server(1), server(2)], shards(20, 20))
    assert decision.reason == (
        "server 1 takes 41.9 ms of a step of 100.0 ms; moving 7 shards would save 32% of that"
        " and cost 88.1 ms (7.0 MiB)"
    )


def test_the_shard_that_balances_best_is_moved() -> None:
    sizes = [MiB, 6 * MiB, 3 * MiB, 4 * MiB, 2 * MiB]
    held = [with_fields(shard, num_bytes=size) for shard, size in zip(shards(5, 0), sizes, strict=True)]
    assert ends(decide([server(), server()], held)) == [(1, 0, 1), (4, 0, 1)]


def test_a_shard_that_is_pushed_often_counts_more() -> None:
    held = [with_fields(shard, load=MiB * (9.0 if shard.key == 1 else 3.0)) for shard in shards(4, 0)]
    assert ends(decide([server(), server()], held, step_s=0.05)) == [(1, 0, 1)]
    held = [with_fields(shard, load=0.0 if shard.key else 9.0 * MiB) for shard in shards(4, 0)]
    assert ends(decide([server(), server()], held, step_s=0.05)) == []


def test_noise_moves_nothing() -> None:
    held = shards(20, 20)
    for error, other, moves in ((0.09, 0.1, True), (0.1, 0.1, False), (0.0, 0.14, False), (0.13, 0.0, True)):
        decision = decide([server(1, error=error), server(2, error=other)], held)
        assert bool(decision.moves) is moves, (error, other)
    # an empty server is faster beyond doubt, whatever its rate
    unknown = ServerSpeed(byte_s=NS)
    assert len(decide([server(2, error=1.0), unknown], shards(20, 0)).moves) == 13
    assert decide([server(2), unknown], shards(20, 1)).moves == ()


def test_a_move_must_recover_its_cost() -> None:
    config = RoutingConfig(horizon_steps=10)
    slow = [server(1), server(1)]
    assert decide(slow, shards(20, 10), config=config, step_s=0.02).moves
    decision = decide(slow, shards(20, 10), config=RoutingConfig(horizon_steps=8), step_s=0.02)
    assert decision.moves == ()
    assert decision.reason.endswith(
        "moving 3 shards would save 15% of that and cost 25.2 ms, more than 8 steps would save"
    )


def test_a_move_must_gain_enough() -> None:
    config = RoutingConfig(min_gain_frac=0.35)
    decision = decide([server(1), server(2)], shards(20, 20), config=config)
    assert decision.moves == () and decision.reason.endswith("moving 7 shards would save 32% of that, need 35%")


def test_moved_shards_stay_for_a_while_and_pinned_ones_always() -> None:
    config = RoutingConfig(hold_intervals=3)
    held = shards(20, 20)
    fresh = [with_fields(shard, moved_at=-3) for shard in held]
    assert decide([server(1), server(2)], fresh, config=config).moves == ()
    ripe = [with_fields(shard, moved_at=-4) for shard in held]
    assert len(decide([server(1), server(2)], ripe, config=config).moves) == 7
    pinned = [with_fields(shard, pinned=shard.key % 4 != 0) for shard in held]
    assert {move.key for move in decide([server(1), server(2)], pinned).moves} == {20, 24, 28, 32, 36}


def test_memory_bounds_the_moves() -> None:
    need = HELD_COPIES * MiB
    assert len(decide([server(1, memory=need - 1), server(2)], shards(20, 20)).moves) == 0
    assert len(decide([server(1, memory=3 * need), server(2)], shards(20, 20)).moves) == 3
    # the large ones do not fit, the small ones do
    held = [with_fields(shard, num_bytes=MiB // 2 if shard.key >= 36 else MiB) for shard in shards(20, 20)]
    decision = decide([server(1, memory=need - 1), server(2)], held, config=RoutingConfig(min_gain_frac=0))
    assert len(decision.moves) == 1 and decision.moves[0].key >= 36


def test_nothing_moves_when_moves_are_not_allowed() -> None:
    held = shards(20, 20)
    assert decide([server(1), server(2)], held, config=RoutingConfig(migrate=False)).reason == "routing.migrate is off"
    assert decide([server(1), server(2)], held, step_s=0.0).reason == "no step has been timed yet"
    assert decide([server(), server()], []).moves == ()


def test_a_server_to_be_drained_is_emptied_first() -> None:
    servers = [server(1), server(1), server(1, allowed=False)]
    held = [*shards(1, 0, 3), *shards(0, 0, 0, 0)]
    held = [with_fields(shard, num_bytes=size * MiB) for shard, size in zip(held, (5, 1, 2, 4), strict=True)]
    decision = decide(servers, held, step_s=0.0, config=RoutingConfig(min_gain_frac=0.9, hold_intervals=9))
    assert ends(decision) == [(3, 2, 1), (2, 2, 1), (1, 2, 0)]
    assert decision.reason == "only servers [0, 1] may hold shards; moving to [0, 1]"
    assert ShardMove(key=3, source=2, target=1) in decision.moves


def test_shards_that_cannot_move_are_named() -> None:
    servers = [server(1, memory=HELD_COPIES * MiB), server(1, allowed=False)]
    pinned = with_fields(shards(0, 4)[0], pinned=True)
    decision = decide(servers, [pinned, *shards(0, 4)[1:]])
    assert (ends(decision), decision.stuck) == ([(1, 1, 0)], (2, 3))
    decision = decide([server(1, memory=1), server(1, allowed=False)], [pinned, *shards(0, 4)[1:]])
    assert (decision.moves, decision.stuck) == ((), (1, 2, 3))
    assert decision.reason == "servers [0] have no memory for shards [1, 2, 3]"
    assert decide(servers, [pinned]).stuck == ()


def test_nothing_returns_to_a_drained_server() -> None:
    decision = decide([server(9), server(3), server(1, allowed=False)], shards(20, 0, 0))
    assert {move.target for move in decision.moves} == {1}
