"""Shard migration between two stores over a recording channel: ordering, forwarded frames, and rejected input."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import msgspec
import numpy as np
import pytest

from hpcps.comm.channel import Bytes, Message, Push, RequestHandle
from hpcps.core.config import StalenessConfig, WindowConfig
from hpcps.core.layout import Piece, Route, Shard, TensorSpec
from hpcps.errors import ProtocolError
from hpcps.policy.staleness import StalenessPolicy
from hpcps.policy.window import WindowPolicy
from hpcps.protocol.control import Move
from hpcps.protocol.messages import HEADER_BYTES, FrameShape, PushHeader, ResponseHeader
from hpcps.protocol.messages import Kind as FrameKind
from hpcps.protocol.update_rule import Rule, RuleSpec
from hpcps.server.actions import Accumulate, Action, Close, Load, Response
from hpcps.server.bulk_messages import BulkKind, ShardArrays, unpack_head, unpack_shard
from hpcps.server.load import LoadMeter
from hpcps.server.migration import Migration
from hpcps.server.shard_store import ShardStore
from hpcps.server.state_machine import ServerProtocol
from hpcps.server.stats import ServerStats
from hpcps.torch.server.rules import TorchRule
from hpcps.transport.timeline import Timeline

NUMEL = 4
TENSORS = (TensorSpec(name="t", numel=2 * NUMEL, dtype="float32", param_group=0),)
SHARDS = tuple(
    Shard(
        key=key,
        server=key,
        dtype="float32",
        begin=NUMEL * key,
        numel=NUMEL,
        pieces=(Piece(tensor=0, start=NUMEL * key, stop=NUMEL * (key + 1), offset=0),),
    )
    for key in range(2)
)
ROUTE = Route(epoch=0, num_servers=2, shards=SHARDS)
SPEC = RuleSpec(
    kind="SGD",
    option_names=("lr", "momentum", "dampening", "weight_decay"),
    options=((0.5, 0.9, 0.0, 0.0),),
    flags=({},),
)
SHAPE = FrameShape(num_options=4, num_pieces=1)


def make_rule(shard: Shard) -> Rule:
    return TorchRule(shard, SPEC, tensors=TENSORS)


class NotingChannel:
    """Does nothing at once; the test says when a bulk message has left."""

    shares_memory = False
    timeline = Timeline()
    servers = range(9)

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.calls: list[tuple[Any, ...]] = []
        self.bulk_messages: list[tuple[int, bytes, np.ndarray, Callable[[], None] | None]] = []
        self.responses: list[tuple[np.ndarray, RequestHandle]] = []
        self.num_allocated = 0

    def allocate(self, num_bytes: int) -> Bytes:
        self.num_allocated += 1
        return np.zeros(num_bytes, np.uint8)

    def respond(self, worker: int, head: bytes, values: np.ndarray) -> RequestHandle:
        header = ResponseHeader.unpack(head)
        self.calls.append(("response", worker, header.clock, header.version, values.tolist()))
        self.responses.append((values, RequestHandle()))
        return self.responses[-1][1]

    def bulk(self, server: int, head: bytes, body: np.ndarray, *, then: Callable[[], None] | None = None) -> None:
        self.calls.append(("bulk", server, unpack_head(head)[0].name))
        self.bulk_messages.append((server, head, body, then))


@dataclass
class Server:
    """One server without its loop."""

    index: int
    stats: ServerStats = field(default_factory=ServerStats)
    now_s: float = 0.0

    def __post_init__(self) -> None:
        self.channel = NotingChannel(self.index)
        self.store = ShardStore(
            self.channel,  # type: ignore[arg-type]
            num_options=[4],
            stats=self.stats,
            meter=LoadMeter(self.index, interval_steps=1000),
        )
        own = ROUTE.shards_of(self.index)
        for shard in own:
            self.store.add(shard, make_rule(shard))
        self.protocol = ServerProtocol(
            own,
            window=WindowPolicy(WindowConfig(deadline="mad", quorum_frac=1.0)),
            staleness=StalenessPolicy(StalenessConfig(decay="none")),
            num_workers=4,
            adaptive=(),
        )
        self.migration = Migration(
            self.channel,  # type: ignore[arg-type]
            route=ROUTE,
            server=self.index,
            protocol=self.protocol,
            store=self.store,
            make_rule=make_rule,
            stats=self.stats,
            clock=lambda: self.now_s,
        )

    def push(self, head: bytes, payload: np.ndarray, name: int) -> None:
        """A worker's frame; the name stands for it once it is released."""
        self.frame(head, Push(2, b"", payload, lambda: self.channel.calls.append(("release", name))))

    def frame(self, head: bytes, message: Message) -> None:
        """A frame, as the loop takes it."""
        header = PushHeader.unpack(head[:HEADER_BYTES])
        if self.protocol.holds(header.key):
            frame = self.store.frame(header, head, message, shape=SHAPE)
            self.do(self.protocol.on_push(header, frame, now_s=self.now_s))
        else:
            self.migration.forward(header.key, head, message)

    def do(self, actions: list[Action]) -> None:
        for action in actions:
            if isinstance(action, Load):
                self.store.load(action)
            elif isinstance(action, Accumulate):
                self.store.accumulate(action)
            elif isinstance(action, Close):
                self.store.close(action)
            elif isinstance(action, Response):
                self.store.respond(action)
            else:
                self.store.reject(action)


def frame(
    clock: int,
    *,
    group: int = 0,
    groups: int = 1,
    key: int = 0,
    value: float = 1.0,
    rate: float = 0.5,
    presence: bytes = b"\1",
) -> tuple[bytes, np.ndarray]:
    header = PushHeader(
        kind=FrameKind.GRADIENT if clock else FrameKind.INIT,
        key=key,
        route_epoch=0,
        generation=0,
        group=group,
        num_groups=groups,
        sender=2 + group,
        clock=clock,
        since_clock=1,
        base_version=0,
        weight=1.0 if clock else 0.0,
        share_frac=1.0 / groups,
        numel=NUMEL,
        meta_bytes=SHAPE.meta_bytes,
        payload_bytes=4 * NUMEL,
    )
    payload = np.full(NUMEL, value, np.float32).view(np.uint8)
    return header.pack() + SHAPE.pack_meta((rate, *SPEC.options[0][1:]), presence), payload


def loaded() -> tuple[Server, Server]:
    servers = Server(0), Server(1)
    for key, server in enumerate(servers):
        server.push(*frame(0, key=key, value=10.0), 0)
        server.channel.responses.pop()[1].done = True
        server.channel.calls.clear()
    return servers


def deliver(source: Server, target: Server) -> list[Any]:
    """Bulk messages arrive in order; returns the messages to the coordinator."""
    reported = []
    sent, source.channel.bulk_messages = source.channel.bulk_messages, []
    for server, head, body, then in sent:
        assert server == target.index
        kind, rest = unpack_head(head)
        if kind is BulkKind.FRAME:
            target.frame(rest, Message(source.index, b"", body.copy()))
        else:
            moved, actions = target.migration.receive_shard(rest, body.copy(), began_s=target.now_s)
            target.do(actions)
            reported.append(moved)
        if then is not None:
            then()
    return reported


def responses(server: Server) -> list[tuple[Any, ...]]:
    """Worker, clock, version and values of each response."""
    return [call[1:] for call in server.channel.calls if call[0] == "response"]


MOVE = Move(key=0, epoch=3, target=1)


def test_a_shard_moves_with_its_sum_its_momentum_and_its_values() -> None:
    """The open window has a gradient at half the rate; what arrives for it afterwards has none and leaves the rate."""
    old_server, new_server = loaded()
    alone, _ = loaded()
    for server in (old_server, alone):
        for clock, group, rate in ((1, 0, 0.5), (1, 1, 0.5), (2, 0, 0.25)):
            server.push(*frame(clock, group=group, groups=2, value=1.0 + clock + group, rate=rate), clock)
    values = [8.75] * NUMEL  # 10 - 0.5 * (2 + 3) / 2
    assert responses(old_server) == [(2, 1, 1, values), (3, 1, 1, values)]
    old_server.channel.calls.clear()
    old_server.now_s, new_server.now_s = 7.5, 100.0
    old_server.migration.send_shard(MOVE, began_s=7.25)
    assert [call for call in old_server.channel.calls if call[0] != "release"] == [("bulk", 1, "SHARD")]
    assert not old_server.protocol.holds(0)
    assert not old_server.store.keys
    assert old_server.store.newest == -1
    assert old_server.migration.target(0) == 1
    [moved] = deliver(old_server, new_server)
    assert (moved.key, moved.epoch, moved.server, moved.seconds) == (0, 3, 1, 0.25)
    assert moved.num_bytes == old_server.stats.moved_bytes > 2 * 4 * NUMEL
    assert new_server.channel.calls == [], "a push gets its response when the window closes"
    for server in (new_server, alone):
        server.push(*frame(2, group=1, groups=2, value=0.0, presence=b"\0"), 9)
    # momentum 0.9 * 2.5 and the mean of 3 and 0
    updated = pytest.approx([8.75 - 0.25 * 3.75] * NUMEL)
    assert responses(new_server) == [(2, 2, 2, updated), (3, 2, 2, updated)]
    assert responses(new_server) == responses(alone)[-2:]
    assert old_server.stats.pushed_weight + new_server.stats.pushed_weight == 4.0
    assert old_server.stats.applied_weight + new_server.stats.applied_weight == 4.0
    assert old_server.stats.num_moves == 1


def test_a_frame_is_kept_until_it_has_been_sent() -> None:
    old_server, new_server = loaded()
    old_server.push(*frame(1, groups=2), 1)
    old_server.push(*frame(2, groups=2), 2)  # waits for the other group
    old_server.channel.calls.clear()
    old_server.migration.send_shard(MOVE, began_s=0.0)
    old_server.push(*frame(3, groups=2), 3)
    # the first one is in the sum, so it is free before anything leaves
    assert old_server.channel.calls == [
        ("release", 1),
        ("bulk", 1, "SHARD"),
        ("bulk", 1, "FRAME"),
        ("bulk", 1, "FRAME"),
    ]
    deliver(old_server, new_server)
    assert old_server.channel.calls[4:] == [("release", 2), ("release", 3)]
    assert (old_server.stats.num_pushes, old_server.stats.num_relayed) == (1, 2)
    assert (new_server.stats.num_pushes, new_server.stats.num_relayed) == (2, 0)
    new_server.push(*frame(1, group=1, groups=2), 1)
    assert new_server.protocol.version(0) == 1


def test_a_shard_that_returns_is_held_again() -> None:
    old_server, new_server = loaded()
    old_server.migration.send_shard(MOVE, began_s=0.0)
    deliver(old_server, new_server)
    new_server.migration.send_shard(Move(key=0, epoch=4, target=0), began_s=0.0)
    old_server.push(*frame(1), 1)  # forwarded: the target sends it back, after the shard
    back = new_server.channel.bulk_messages
    new_server.channel.bulk_messages = []
    deliver(old_server, new_server)
    new_server.channel.bulk_messages = back + new_server.channel.bulk_messages
    deliver(new_server, old_server)
    assert old_server.migration.target(0) is None
    assert new_server.migration.target(0) == 0
    assert [response[:3] for response in responses(old_server)] == [(2, 1, 1)]
    assert (old_server.stats.num_pushes, old_server.stats.num_relayed, new_server.stats.num_relayed) == (1, 1, 1)


def test_a_response_in_flight_keeps_its_values_while_the_shard_is_updated() -> None:
    """Here and elsewhere."""
    old_server, new_server = loaded()
    for clock in (1, 2, 3):
        old_server.push(*frame(clock), clock)
    old_server.migration.send_shard(MOVE, began_s=0.0)
    deliver(old_server, new_server)
    new_server.push(*frame(4), 4)
    sent = [*old_server.channel.responses[-3:], *new_server.channel.responses[-1:]]
    reported = [values for *_, values in responses(old_server) + responses(new_server)]
    assert [values.tolist() for values, _ in sent] == reported, "a response was overwritten"
    assert len({tuple(values) for values in reported}) == 4


def test_memory_is_reused_once_it_has_no_readers() -> None:
    """One response takes forever, all others leave at once."""
    server, _ = loaded()
    server.push(*frame(1), 1)
    slow, _ = server.channel.responses[-1]
    before, addresses = slow.tolist(), set()
    for clock in range(2, 20):
        server.push(*frame(clock), clock)
        values, _ = server.channel.responses[-1]
        addresses.add(values.ctypes.data)
        if clock > 2:
            server.channel.responses[-2][1].done = True
    assert slow.tolist() == before
    assert len(addresses) <= 3


def test_a_shard_that_moves_repeatedly_reuses_its_memory() -> None:
    old_server, new_server = loaded()
    for epoch in range(1, 20):
        old_server.migration.send_shard(Move(key=MOVE.key, target=new_server.index, epoch=epoch), began_s=0.0)
        deliver(old_server, new_server)
        old_server, new_server = new_server, old_server
    assert max(old_server.channel.num_allocated, new_server.channel.num_allocated) <= 2


@pytest.mark.parametrize("move", [MOVE, msgspec.structs.replace(MOVE, key=1, target=1), Move(key=0, epoch=1, target=2)])
def test_moves_of_absent_shards_are_refused(move: Move) -> None:
    old_server, _ = loaded()
    if move is MOVE:
        old_server.migration.send_shard(move, began_s=0.0)
    with pytest.raises(ProtocolError, match=f"cannot migrate shard {move.key} to server {move.target}"):
        old_server.migration.send_shard(move, began_s=0.0)


def test_a_bulk_message_for_a_shard_that_is_present_is_refused() -> None:
    old_server, new_server = loaded()
    old_server.migration.send_shard(MOVE, began_s=0.0)
    _, head, body, _ = old_server.channel.bulk_messages[0]
    new_server.migration.receive_shard(head[1:], body, began_s=0.0)
    with pytest.raises(ProtocolError, match=r"cannot take over shard 0: .* \[0, 1\] are here"):
        new_server.migration.receive_shard(head[1:], body, began_s=0.0)


def test_a_bulk_message_for_an_unknown_shard_is_refused() -> None:
    old_server, new_server = loaded()
    old_server.migration.send_shard(MOVE, began_s=0.0)
    _, head, body, _ = old_server.channel.bulk_messages[0]
    with pytest.raises(ProtocolError, match="cannot take over shard 8: the route has 2 shards"):
        new_server.migration.receive_shard(head[1:].replace(b"key\x00", b"key\x08"), body, began_s=0.0)


def test_arrays_that_do_not_fit_the_shard_are_refused() -> None:
    old_server, new_server = loaded()
    old_server.migration.send_shard(MOVE, began_s=0.0)
    _, head, body, _ = old_server.channel.bulk_messages[0]
    good = unpack_shard(head[1:], body).data
    shard = dataclasses.replace(SHARDS[0], server=1)
    values = np.zeros(NUMEL, np.float32)
    cases: list[tuple[ShardArrays, str]] = [
        (msgspec.structs.replace(good, arrays={}), "need values of 4 float32"),
        (msgspec.structs.replace(good, arrays={"values": values[1:]}), "need values of 4 float32"),
        (msgspec.structs.replace(good, arrays={"values": np.zeros(NUMEL)}), "need values of 4 float32"),
        (msgspec.structs.replace(good, arrays={"values": values, "other": values}), r"got \['other', 'values'\]"),
        (msgspec.structs.replace(good, presence=[]), "0 presence flags"),
        (msgspec.structs.replace(good, arrays={"values": values, "sum": values[1:]}), "cannot restore a sum"),
        (msgspec.structs.replace(good, arrays={"values": values, "rule/7/x": values}), "cannot restore an optimizer"),
    ]
    for given, message in cases:
        with pytest.raises(ProtocolError, match=message):
            new_server.store.import_shard(shard, make_rule(shard), given, version=1)
        assert list(new_server.store.keys) == [1]
        assert new_server.channel.calls == []


def test_a_rule_holds_state_without_an_optimizer_and_then_steps_from_it(monkeypatch: pytest.MonkeyPatch) -> None:
    def step(rule: Rule) -> None:
        rule.step(np.arange(NUMEL, dtype=np.float32), present=[True], hyper=SPEC.options, step_frac=1.0)

    first = make_rule(SHARDS[0])
    step(first)
    with monkeypatch.context() as patch:
        patch.setattr("torch.optim.Optimizer.__init__", None)
        second = make_rule(SHARDS[0])
        second.load(first.values)
        second.restore(first.state())
        np.testing.assert_equal(second.state(), first.state())
    step(first)
    step(second)
    np.testing.assert_equal(second.values, first.values)
