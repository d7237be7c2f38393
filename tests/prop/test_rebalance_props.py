"""Shards move when it pays and not otherwise: whatever the rates, the sizes, the memory and the noise."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hpcps.core.config import RoutingConfig
from hpcps.core.units import MiB
from hpcps.policy.rebalance import STATE_COPIES, Rebalance, RebalanceDecision, ServerSpeed, ShardLoad
from hpcps.policy.routing import HELD_COPIES


@dataclass
class Cluster:
    """Servers at work: a load sample, a decision, the moves made."""

    byte_s: list[float]
    shards: list[ShardLoad]
    noise: float = 0.0
    compute_s: float = 0.01
    rng: random.Random = field(default_factory=lambda: random.Random(0))
    config: RoutingConfig = field(default_factory=RoutingConfig)
    quota: dict[int, tuple[float, float]] = field(default_factory=dict)
    """By server: bytes a step from which on it takes longer, and how much longer, for all of them."""
    warned: bool = True
    """Servers that were slower with more are known."""

    def __post_init__(self) -> None:
        self.policy = Rebalance(self.config, [ServerSpeed(byte_s=byte_s) for byte_s in self.byte_s], self.shards)

    def loads(self) -> list[float]:
        """Bytes a step on each server."""
        loads = [0.0] * len(self.byte_s)
        for shard in self.shards:
            loads[shard.server] += shard.load
        return loads

    def rates(self) -> list[float]:
        """Seconds that a byte takes on each server now."""
        rates = list(self.byte_s)
        for server, (least, factor) in self.quota.items():
            rates[server] *= factor if self.loads()[server] > least else 1.0
        return rates

    def times(self) -> list[float]:
        """Seconds of a step on each server."""
        return [load * byte_s for load, byte_s in zip(self.loads(), self.rates(), strict=True)]

    @property
    def ideal_s(self) -> float:
        """The longest time at a split as fine as you like."""
        return sum(shard.load for shard in self.shards) / sum(1 / byte_s for byte_s in self.byte_s)

    @property
    def step_s(self) -> float:
        return self.compute_s + max(self.times())

    def sample_load(self) -> RebalanceDecision:
        """Measure, decide and move."""
        self.policy.num_polls += 1
        for server, byte_s, load in zip(self.policy.servers, self.rates(), self.loads(), strict=True):
            if load:
                busy_s = load * byte_s * math.exp(self.rng.gauss(0, self.noise))
                server.add_sample(busy_s=busy_s, load=load, step_s=self.step_s)
                server.more_byte_s *= self.warned
        decision = self.policy.decide()
        for move in decision.moves:
            self.policy.arrive(move)
        return decision


def equal_shards(count: int, num_servers: int) -> list[ShardLoad]:
    return [ShardLoad(key=key, num_bytes=MiB, load=MiB, server=key % num_servers) for key in range(count)]


@pytest.mark.slow
@pytest.mark.parametrize("num_servers", [2, 3, 8])
@pytest.mark.parametrize("seed", range(4))
def test_noise_on_a_balanced_load_moves_nothing(num_servers: int, seed: int) -> None:
    """Case I8: 500 load samples, 10 % noise."""
    rng = random.Random(f"I8 {num_servers} {seed}")
    shards = equal_shards(16 * num_servers, num_servers)
    cluster = Cluster([1e-9] * num_servers, shards, noise=0.1, rng=rng)
    assert [decision.moves for decision in (cluster.sample_load() for _ in range(500)) if decision.moves] == []


def test_the_check_for_noise_can_fail() -> None:
    cluster = Cluster([1e-9, 1.5e-9], equal_shards(32, 2), noise=0.1)
    assert any(cluster.sample_load().moves for _ in range(20))


def test_a_server_slowed_four_times_is_relieved_within_three_decisions() -> None:
    """The figure's case: 2 servers, 64 shards of 1 MiB, one server slowed four times after ten even load samples."""
    cluster = Cluster([1e-9, 1e-9], equal_shards(64, 2), noise=0.03, compute_s=0.02)
    for _ in range(10):
        assert cluster.sample_load().moves == ()
    cluster.byte_s[1] *= 4
    assert max(cluster.times()) / cluster.ideal_s > 2.4
    needed = 0
    while max(cluster.times()) > cluster.ideal_s / 0.9:
        cluster.sample_load()
        needed += 1
    assert needed == 2  # the first load sample alone might be a freeze
    assert sum(shard.server == 0 for shard in cluster.shards) in (50, 51, 52)
    assert [cluster.sample_load().moves for _ in range(50)] == [()] * 50
    cluster.byte_s[1] /= 4
    for _ in range(6):  # those that moved stay for three load samples
        cluster.sample_load()
    assert max(cluster.times()) <= cluster.ideal_s / 0.9


@pytest.mark.parametrize("warned", [True, False])
def test_a_server_that_is_slow_only_under_high_load_keeps_few_shards(warned: bool) -> None:
    """A CPU quota: load within it is fast, more is slow. Its shards must not move back and forth forever."""
    shards = equal_shards(64, 2)
    cluster = Cluster([1e-9, 1e-9], shards, noise=0.03, compute_s=0.02, warned=warned)
    for _ in range(10):
        assert cluster.sample_load().moves == ()
    cluster.quota[1] = (14 * MiB, 4.0)
    times, num_moves = [], 0
    for _ in range(120):
        num_moves += len(cluster.sample_load().moves)
        times.append(max(cluster.times()))
    assert min(times) < 0.056, "about 51 shards on the one, 13 on the other"
    slow = [at for at, time_s in enumerate(times) if at >= 3 and time_s > 1.1 * min(times)]
    assert (min(slow) > 15) is warned, "it is tried again, but not soon"
    assert (len(slow) <= 12) is warned
    assert (num_moves <= 150) is warned


@pytest.mark.slow
@settings(deadline=None, max_examples=100, derandomize=True)
@given(
    rates=st.lists(st.floats(0.5, 2.0), min_size=2, max_size=6),
    per_server=st.integers(24, 40),
    slowed=st.integers(0, 5),
    compute=st.floats(0.0, 5.0),
    noise=st.sampled_from([0.0, 0.03]),
    seed=st.integers(0, 1000),
)
def test_unequal_servers_converge_within_three_decisions(
    rates: list[float], per_server: int, slowed: int, compute: float, noise: float, seed: int
) -> None:
    rng = random.Random(seed)
    byte_s = [1e-9 / rate for rate in rates]
    shards = [
        replace(shard, num_bytes=(size := int(MiB * rng.uniform(0.5, 1.0))), load=size)
        for shard in equal_shards(per_server * len(rates), len(rates))
    ]
    # placed by rate, largest first, as at the start of a run
    loads = [0.0] * len(rates)
    for shard in sorted(shards, key=lambda each: -each.load):
        server = min(range(len(rates)), key=lambda index: (loads[index] + shard.load) * byte_s[index])
        loads[server] += shard.load
        shards[shard.key] = replace(shard, server=server)
    cluster = Cluster(byte_s, shards, noise=noise, rng=rng)
    cluster.compute_s = compute * cluster.ideal_s
    for _ in range(4):
        assert cluster.sample_load().moves == ()
    cluster.byte_s[slowed % len(rates)] *= 4
    for _ in range(1 + 3):  # a load sample that only detects it, then three decisions
        before_s = max(cluster.times())
        cluster.sample_load()
        assert max(cluster.times()) <= before_s * 1.15  # what noise may add to the other servers
    assert max(cluster.times()) <= cluster.ideal_s / 0.9


@dataclass
class RoutingFacts:
    servers: tuple[ServerSpeed, ...]
    shards: tuple[ShardLoad, ...]
    step_s: float


facts = st.builds(
    lambda servers, shards, step_s: RoutingFacts(
        servers=tuple(replace(server, step_s=step_s) for server in servers),
        shards=tuple(replace(shard, key=key, server=shard.server % len(servers)) for key, shard in enumerate(shards)),
        step_s=step_s,
    ),
    st.lists(
        st.builds(
            lambda byte_s, error, memory, allowed: ServerSpeed(
                byte_s=byte_s,
                error_frac=error,
                memory_bytes=memory,
                allowed=allowed,
            ),
            st.floats(1e-10, 1e-8),
            st.sampled_from([0.0, 0.05, 0.3]),
            st.sampled_from([math.inf, HELD_COPIES * MiB, 5 * HELD_COPIES * MiB]),
            st.booleans(),
        ),
        min_size=1,
        max_size=5,
    ),
    st.lists(
        st.builds(
            lambda pushes, **fields: ShardLoad(key=0, load=pushes * fields["num_bytes"], **fields),
            num_bytes=st.integers(4, 4 * MiB),
            pushes=st.sampled_from([0.0, 0.5, 1.0, 3.0]),
            server=st.integers(0, 4),
            pinned=st.booleans(),
            moved_at=st.integers(-6, -1),
        ),
        max_size=40,
    ),
    st.sampled_from([0.0, 1e-4, 0.01, 1.0]),
)


@pytest.mark.slow
@settings(deadline=None, max_examples=400, derandomize=True)
@given(facts=facts, hold=st.integers(0, 4))
def test_moves_keep_every_bound(facts: RoutingFacts, hold: int) -> None:
    config = RoutingConfig(hold_intervals=hold)
    decision = Rebalance(config, facts.servers, facts.shards).decide()
    assert decision == Rebalance(config, facts.servers, facts.shards).decide()
    moved = [facts.shards[move.key] for move in decision.moves]
    assert len({shard.key for shard in moved}) == len(moved)
    for shard, move in zip(moved, decision.moves, strict=True):
        assert move.source == shard.server != move.target
        assert not shard.pinned
        assert facts.servers[move.target].allowed
    for index, server in enumerate(facts.servers):
        arrived = [shard for shard, move in zip(moved, decision.moves, strict=True) if move.target == index]
        assert sum(shard.num_bytes for shard in arrived) * HELD_COPIES <= server.memory_bytes
    drained = {s.key for s in facts.shards if not facts.servers[s.server].allowed and not s.pinned}
    if drained:
        assert {shard.key for shard in moved} | set(decision.stuck) == drained
        assert not {shard.key for shard in moved} & set(decision.stuck)
    elif moved:
        _check_relief(facts, decision, config)


def _check_relief(facts: RoutingFacts, decision: RebalanceDecision, config: RoutingConfig) -> None:
    """Moves that no one asked for: they pay, and leave what is held alone."""
    loads = [0.0] * len(facts.servers)
    for shard in facts.shards:
        loads[shard.server] += shard.load
    times = [load * server.byte_s for load, server in zip(loads, facts.servers, strict=True)]
    before_s, costs = max(times), []
    for move in decision.moves:
        shard = facts.shards[move.key]
        assert -shard.moved_at > config.hold_intervals
        ends = facts.servers[move.source].byte_s, facts.servers[move.target].byte_s
        assert times[move.source] > times[move.target] or not loads[move.target]
        loads[move.source] -= shard.load
        loads[move.target] += shard.load
        costs.append(STATE_COPIES * shard.num_bytes * sum(ends))
    after = [load * server.byte_s for load, server in zip(loads, facts.servers, strict=True)]
    saved_s = before_s - max(after)
    assert saved_s >= config.min_gain_frac * before_s * (1 - 1e-9)
    assert saved_s * config.horizon_steps > sum(costs) * (1 - 1e-9)
    assert facts.step_s > 0 and before_s >= 0.05 * facts.step_s
