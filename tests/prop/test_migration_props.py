"""Shards that move during pushes: each push is added and answered once, despite delays, duplicates and forwarding.

Several state machines and a model of what is between them: workers that learn of moves late, bulk messages in order per
pair of servers, clocks that differ, groupings that begin on one server before another.
"""

from __future__ import annotations

import dataclasses
import heapq
import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pushes import push_header, server_protocol
from window_weights import total_weight

from hpcps.core.config import StalenessConfig, WindowConfig
from hpcps.core.layout import Shard
from hpcps.protocol.messages import PushHeader
from hpcps.server.actions import Accumulate, Action, Close, Reject
from hpcps.server.shard_state import KeyState

Name = tuple[int, int, int, int]
"""Generation, key, group and clock of a push."""


@dataclass
class Account:
    """What the servers' actions did to each shard, wherever it was."""

    version: list[int]
    added: dict[Name, float] = field(default_factory=dict)
    refused: list[tuple[PushHeader, str]] = field(default_factory=list)
    open: dict[int, list[PushHeader]] = field(default_factory=dict)
    answered: set[tuple[int, int, int]] = field(default_factory=set)
    """Shard, group and clock of every push that was answered."""

    def take(self, actions: list[Action]) -> None:
        for action in actions:
            if isinstance(action, Accumulate):
                name = name_of(action.token)
                assert name not in self.added, "a push was added twice"
                self.added[name] = action.token.weight
                self.open.setdefault(action.key, []).append(action.token)
            elif isinstance(action, Close):
                assert action.version == self.version[action.key] + 1, "a version was left out or given twice"
                self.version[action.key] += 1
                headers = self.open.pop(action.key)
                assert (len(action.to), action.total_weight) == (len(headers), total_weight(headers))
            elif isinstance(action, Reject):
                self.refused.append((action.token, action.reason))
            if isinstance(action, Close | Reject):
                names = {(action.key, rank - 1, clock) for rank, clock in action.to}
                assert len(names) == len(action.to) and not names & self.answered, "a push was answered twice"
                self.answered |= names


def name_of(header: PushHeader) -> Name:
    return header.generation, header.key, header.group, header.clock


@dataclass(frozen=True)
class Traffic:
    """What happens, besides chance."""

    seed: int
    num_servers: int
    num_keys: int
    phases: tuple[tuple[int, int], ...]
    """Groups and steps of each generation."""
    num_moves: int
    window: WindowConfig
    staleness: StalenessConfig


class World:
    """Servers, workers and a coordinator that moves shards at random."""

    def __init__(self, traffic: Traffic) -> None:
        self.traffic = traffic
        self.rng = random.Random(traffic.seed)
        self.now_s = 0.0
        self.queue: list[tuple[float, int, Callable[[], None]]] = []
        self.numbers = itertools.count()
        self.account = Account(version=[0] * traffic.num_keys)
        self.shards = [
            Shard(key=key, server=key % traffic.num_servers, dtype="float32", begin=4 * key, numel=4, pieces=())
            for key in range(traffic.num_keys)
        ]
        self.held = [
            {shard.key for shard in self.shards if shard.server == each} for each in range(traffic.num_servers)
        ]
        self.servers = [server_protocol(traffic.window, traffic.staleness, keys) for keys in self.held]
        self.ahead_s = [self.rng.choice([0.0, 1000.0, -3.5]) for _ in self.servers]
        self.targets: list[dict[int, int]] = [{} for _ in self.servers]
        self.last_bulk_s: dict[tuple[int, int], float] = {}
        self.routes = [[(shard.server, shard.epoch) for shard in self.shards] for _ in range(8)]
        """What each group's workers know: server and epoch of each key."""
        self.moving: set[int] = set()
        self.epoch = 0
        self.sent: dict[Name, float] = {}
        self.num_repeats = 0
        self.num_late_generation = 0

    # --- the world's clock -----------------------------------------------------------------------

    def at(self, time_s: float, action: Callable[[], None]) -> None:
        heapq.heappush(self.queue, (time_s, next(self.numbers), action))

    def run(self) -> None:
        """Until nothing is pending; windows close when they are due."""
        while True:
            due = [
                (deadline_s - self.ahead_s[index], index)
                for index, server in enumerate(self.servers)
                if (deadline_s := server.next_deadline_s) is not None
            ]
            if due and (not self.queue or min(due)[0] <= self.queue[0][0]):
                due_s, index = min(due)
                self.now_s = max(self.now_s, due_s + 1e-9)
                self.do(index, self.servers[index].on_timer(now_s=self.clock(index)))
            elif self.queue:
                time_s, _, action = heapq.heappop(self.queue)
                self.now_s = max(self.now_s, time_s)
                action()
            else:
                return

    def clock(self, server: int) -> float:
        return self.now_s + self.ahead_s[server]

    def do(self, server: int, actions: list[Action]) -> None:
        self.account.take(actions)

    # --- frames ----------------------------------------------------------------------------------

    def arrive(self, index: int, header: PushHeader) -> None:
        """A frame at a server: accepted, or forwarded."""
        server = self.servers[index]
        if header.key in self.held[index]:
            self.do(index, server.on_push(header, header, now_s=self.clock(index)))
        else:
            self.bulk(index, self.targets[index][header.key], lambda target: self.arrive(target, header))

    def bulk(self, source: int, target: int, action: Callable[[int], None]) -> None:
        arrival_s = max(self.now_s + self.rng.random(), self.last_bulk_s.get((source, target), 0.0))
        self.last_bulk_s[source, target] = arrival_s
        self.at(arrival_s, lambda: action(target))

    def push(self, generation: int, group: int, clock: int, *, since: int, num_groups: int) -> None:
        """A group's workers push all shards to where they think they are."""
        weight = float(self.rng.randint(0, 4))
        for key in range(self.traffic.num_keys):
            server, _ = self.routes[group][key]
            header = push_header(
                group, clock, key=key, generation=generation, num_groups=num_groups, since_clock=since, weight=weight
            )
            self.sent[name_of(header)] = weight
            self.at(self.now_s + 3 * self.rng.random(), lambda s=server, h=header: self.arrive(s, h))  # type: ignore[misc]
            if self.rng.random() < 0.2:
                self.num_repeats += 1
                again_s = self.now_s + 20 * self.rng.random() ** 3
                self.at(again_s, lambda s=server, h=header: self.arrive(s, h))  # type: ignore[misc]

    def phase(self, generation: int, since: int) -> None:
        """All that the groups of one generation send; each ends with its end of data."""
        num_groups, num_steps = self.traffic.phases[generation]
        for group in range(num_groups):
            at_s = self.now_s
            for clock in range(since, since + num_steps):
                at_s += self.rng.random()
                self.at(
                    at_s,
                    lambda g=group, c=clock: self.push(generation, g, c, since=since, num_groups=num_groups),  # type: ignore[misc]
                )
            end = (group, since + num_steps - 1)
            for index in range(len(self.servers)):
                end_s = at_s + 3 * self.rng.random()
                self.at(end_s, lambda i=index, e=end: self.end(i, *e, generation=generation))  # type: ignore[misc]
        self.at(self.now_s, lambda: self.wait_responses(generation, since + num_steps))

    def end(self, index: int, group: int, clock: int, *, generation: int) -> None:
        server = self.servers[index]
        self.do(index, server.on_end(group, {0: clock}, generation=generation, now_s=self.clock(index)))

    def wait_responses(self, generation: int, next_clock: int) -> None:
        """Workers regroup when all that they sent is answered; late copies may still be under way."""
        num_groups = self.traffic.phases[generation][0]
        last = itertools.product(range(self.traffic.num_keys), range(num_groups), [next_clock - 1])
        if not self.account.answered.issuperset(last):
            if self.queue:
                self.at(self.now_s + 0.5, lambda: self.wait_responses(generation, next_clock))
        elif generation + 1 < len(self.traffic.phases):
            self.phase(generation + 1, next_clock)

    # --- moves -----------------------------------------------------------------------------------

    def move(self) -> None:
        """The coordinator moves a shard; what it decided is at the source a little later."""
        ready = sorted(set(range(self.traffic.num_keys)) - self.moving)
        if not ready:
            return
        key = self.rng.choice(ready)
        source = next(index for index, keys in enumerate(self.held) if key in keys)
        target = self.rng.choice([index for index in range(len(self.servers)) if index != source])
        self.epoch += 1
        self.moving.add(key)
        self.at(self.now_s + self.rng.random(), lambda e=self.epoch: self.give(key, source, target, e))  # type: ignore[misc]

    def give(self, key: int, source: int, target: int, epoch: int) -> None:
        source_server = self.servers[source]
        state, waiting = source_server.hand_over(key, now_s=self.clock(source))
        self.held[source].remove(key)
        text = msgspec.msgpack.encode(state)
        self.targets[source][key] = target
        self.bulk(source, target, lambda index: self.take(key, index, epoch, text))
        for header in waiting:
            self.bulk(source, target, lambda index, h=header: self.arrive(index, h))  # type: ignore[misc]

    def take(self, key: int, index: int, epoch: int, text: bytes) -> None:
        state = msgspec.msgpack.decode(text, type=KeyState)
        target_server = self.servers[index]
        self.num_late_generation += any(state.generation != each.generation for each in target_server._keys.values())
        self.held[index].add(key)
        self.do(index, target_server.take_over(state, now_s=self.clock(index)))
        self.targets[index].pop(key, None)
        self.moving.discard(key)
        for route in self.routes:
            notified_s = self.now_s + 3 * self.rng.random()
            self.at(notified_s, lambda r=route: self.reroute(r, key, index, epoch))  # type: ignore[misc]

    def reroute(self, route: list[tuple[int, int]], key: int, server: int, epoch: int) -> None:
        if epoch > route[key][1]:
            route[key] = (server, epoch)


def play(traffic: Traffic) -> World:
    world = World(traffic)
    world.at(1.0, lambda: world.phase(0, 1))
    length_s = sum(steps for _, steps in traffic.phases) + 4.0
    for _ in range(traffic.num_moves):
        world.at(world.rng.random() * length_s, world.move)
    world.run()
    return world


def check(world: World) -> None:
    account = world.account
    dropped = {name_of(header): header.weight for header, reason in account.refused if "over the cap" in reason}
    assert not set(dropped) & set(account.added)
    assert {**account.added, **dropped} == world.sent, "a push was lost"
    assert not dropped or world.traffic.staleness.cap
    assert len(account.refused) == world.num_repeats + len(dropped), account.refused
    assert not any(account.open.values()), "a window stayed open"
    assert not world.moving
    assert all(server.next_deadline_s is None for server in world.servers)
    for key in range(world.traffic.num_keys):
        [holder] = [server for server, keys in zip(world.servers, world.held, strict=True) if key in keys]
        assert holder.version(key) == account.version[key]
    pushed = {(key, group, clock) for _, key, group, clock in world.sent}
    assert account.answered == pushed, "a worker would wait forever"


@pytest.mark.slow
@settings(deadline=None, max_examples=200, derandomize=True)
@given(
    seed=st.integers(0, 2**32),
    num_servers=st.integers(2, 4),
    num_keys=st.integers(1, 3),
    phases=st.lists(st.tuples(st.integers(1, 5), st.integers(1, 6)), min_size=1, max_size=3),
    num_moves=st.integers(0, 12),
    quorum=st.sampled_from([0.2, 0.5, 1.0]),
    deadline=st.sampled_from(["mad", "fixed"]),
    decay=st.sampled_from(["none", "inverse"]),
    cap=st.sampled_from([0, 0, 2]),
)
def test_moves_lose_and_repeat_no_push(
    seed: int,
    num_servers: int,
    num_keys: int,
    phases: list[tuple[int, int]],
    num_moves: int,
    quorum: float,
    deadline: str,
    decay: str,
    cap: int,
) -> None:
    traffic = Traffic(
        seed=seed,
        num_servers=num_servers,
        num_keys=num_keys,
        phases=tuple(phases),
        num_moves=num_moves,
        window=WindowConfig(quorum_frac=quorum, deadline=deadline, fixed_s=0.7, min_history=3),
        staleness=StalenessConfig(decay=decay, cap=cap),
    )
    moved = play(traffic)
    check(moved)
    still = play(dataclasses.replace(traffic, num_moves=0))
    check(still)
    if not cap:
        assert set(moved.account.added) == set(still.account.added) == set(moved.sent)


def test_the_model_reaches_servers_of_different_generations() -> None:
    """Otherwise the property above says nothing about them."""
    found = 0
    for seed in range(20):
        traffic = Traffic(
            seed=seed,
            num_servers=3,
            num_keys=3,
            phases=((2, 3), (3, 3), (1, 3)),
            num_moves=12,
            window=WindowConfig(quorum_frac=0.5, deadline="fixed", fixed_s=0.7),
            staleness=StalenessConfig(decay="none"),
        )
        world = play(traffic)
        check(world)
        found += world.num_late_generation
    assert found > 5
