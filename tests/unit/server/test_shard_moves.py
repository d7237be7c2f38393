"""Frames and migrations between two servers over a recording channel: ordering, forwarding, and rejected input."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np
import pytest
from pushes import push_header

from hpcps.comm.channel import Bytes, Message, Push, RequestHandle
from hpcps.core.config import RunConfig, StalenessConfig, WindowConfig
from hpcps.core.layout import Piece, Roles, Route, Shard, TensorSpec
from hpcps.engine.server.rules import TorchRule
from hpcps.errors import ProtocolError
from hpcps.kernels import checksum
from hpcps.protocol.arrays import describe_arrays, pack_arrays, read_arrays
from hpcps.protocol.control import Move, Register
from hpcps.protocol.control_wire import decode_control
from hpcps.protocol.layout_wire import to_json
from hpcps.protocol.messages import BulkKind, Download, Pull, ResponseHeader, Upload, read_head
from hpcps.protocol.update_rule import Rule, RuleSpec
from hpcps.server.context import ServerContext
from hpcps.server.parts import ServerParts, ShardTransfer
from hpcps.server.stats import ServerStats
from hpcps.transport.link import Link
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
REGISTRATION = Register(rank=2, digest="", route=to_json(ROUTE), tensors=to_json(TENSORS), rules=[SPEC.to_json()])
CONFIG = RunConfig(
    window=WindowConfig(deadline="mad", quorum_frac=1.0), staleness=StalenessConfig(decay="none", lookahead=False)
)


def make_rule(shard: Shard, *_: object) -> Rule:
    return TorchRule(shard, SPEC, tensors=TENSORS)


class NotingChannel:
    """Does nothing at once; the test says when a bulk message has left."""

    shares_memory = False
    timeline = Timeline()
    servers = range(9)
    transport = SimpleNamespace(link=Link())
    slowest_link_bytes_per_s = 0.0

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
        header = read_head(head, ResponseHeader)
        self.calls.append(("response", worker, header.clock, header.version, values.tolist()))
        self.responses.append((values, RequestHandle()))
        return self.responses[-1][1]

    def bulk(self, server: int, head: bytes, body: np.ndarray, *, then: Callable[[], None] | None = None) -> None:
        self.calls.append(("bulk", server, msgspec.msgpack.decode(head[1:])[0]))
        self.bulk_messages.append((server, head, body, then))

    def send(self, rank: int, data: bytes) -> None:
        self.calls.append(("state", rank, decode_control(data).body))


@dataclass
class Server:
    """One server without its loop."""

    index: int
    stats: ServerStats = field(default_factory=ServerStats)
    now_s: float = 0.0

    def __post_init__(self) -> None:
        self.channel = NotingChannel(self.index)
        self.reported: list[Any] = []
        context = ServerContext(
            channel=self.channel,  # type: ignore[arg-type]
            config=CONFIG,
            roles=Roles(servers=(0, 1), workers=(2, 3, 4, 5)),
            index=self.index,
            hosts=(),
            emulated=None,
            memory=lambda: 0,
            clock=lambda: self.now_s,
            coordinator=None,
            send_to_coordinator=self.reported.append,
        )
        parts = ServerParts(context, REGISTRATION, new_rule=make_rule, stats=self.stats)
        self.store, self.protocol, self.handlers = parts.store, parts.protocol, context.handlers

    def push(self, head: bytes, payload: np.ndarray, name: int) -> None:
        """A worker's frame; the name stands for it once it is released."""
        self.frame(Push(2, head, payload, lambda: self.channel.calls.append(("release", name))))

    def frame(self, message: Message) -> None:
        self.handlers[BulkKind.FRAME](message.head[1:], message)

    def move(self, move: Move) -> None:
        self.handlers[Move](move)


def frame(
    clock: int, *, group: int = 0, groups: int = 1, value: float = 1.0, rate: float = 0.5, **fields: Any
) -> tuple[bytes, np.ndarray]:
    usual = {"sender": 2 + group, "weight": 1.0, "options": (rate, *SPEC.options[0][1:]), "presence": b"\1"}
    payload = np.full(NUMEL, value, np.float32).view(np.uint8)
    return push_header(group, clock, num_groups=groups, **usual | fields).pack(), payload


def upload(key: int, value: float) -> tuple[bytes, np.ndarray]:
    values = np.full(NUMEL, value, np.float32)
    described = describe_arrays({"values": values})
    return Upload(key=key, sender=2, described=described, is_held=True).pack(), values.view(np.uint8)


def loaded() -> tuple[Server, Server]:
    servers = Server(0), Server(1)
    for key, server in enumerate(servers):
        server.push(*upload(key, 10.0), 0)
        assert server.channel.calls == [("state", 2, b""), ("release", 0)]
        server.channel.calls.clear()
    return servers


def deliver(source: Server, target: Server) -> list[Any]:
    """Bulk messages arrive in order; returns the target's messages to the coordinator."""
    sent, source.channel.bulk_messages = source.channel.bulk_messages, []
    for server, head, body, then in sent:
        assert server == target.index
        target.frame(Message(source.index, head, body.copy()))
        if then is not None:
            then()
    return target.reported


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
    old_server.move(MOVE)
    assert [call for call in old_server.channel.calls if call[0] != "release"] == [("bulk", 1, "ShardTransfer")]
    assert not old_server.store.keys
    [moved] = deliver(old_server, new_server)
    assert (moved.key, moved.epoch, moved.server, moved.seconds) == (0, 3, 1, 0.0)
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
    old_server.move(MOVE)
    old_server.push(*frame(3, groups=2), 3)
    # the first one is in the sum, so it is free before anything leaves
    assert old_server.channel.calls == [
        ("release", 1),
        ("bulk", 1, "ShardTransfer"),
        ("bulk", 1, "PushHeader"),
        ("bulk", 1, "PushHeader"),
    ]
    deliver(old_server, new_server)
    assert old_server.channel.calls[4:] == [("release", 2), ("release", 3)]
    assert (old_server.stats.num_pushes, old_server.stats.num_relayed) == (1, 2)
    assert (new_server.stats.num_pushes, new_server.stats.num_relayed) == (2, 0)
    new_server.push(*frame(1, group=1, groups=2), 1)
    assert new_server.protocol.version(0) == 1


def test_a_shard_that_returns_is_held_again() -> None:
    old_server, new_server = loaded()
    old_server.move(MOVE)
    deliver(old_server, new_server)
    new_server.move(Move(key=0, epoch=4, target=0))
    old_server.push(*frame(1), 1)  # forwarded: the target sends it back, after the shard
    back = new_server.channel.bulk_messages
    new_server.channel.bulk_messages = []
    deliver(old_server, new_server)
    new_server.channel.bulk_messages = back + new_server.channel.bulk_messages
    deliver(new_server, old_server)
    assert (list(old_server.store.keys), list(new_server.store.keys)) == ([0], [1])
    assert [response[:3] for response in responses(old_server)] == [(2, 1, 1)]
    assert (old_server.stats.num_pushes, old_server.stats.num_relayed, new_server.stats.num_relayed) == (1, 1, 1)


def test_a_response_in_flight_keeps_its_values_while_the_shard_is_updated() -> None:
    """Here and elsewhere."""
    old_server, new_server = loaded()
    for clock in (1, 2, 3):
        old_server.push(*frame(clock), clock)
    old_server.move(MOVE)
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
        old_server.move(Move(key=MOVE.key, target=new_server.index, epoch=epoch))
        deliver(old_server, new_server)
        old_server, new_server = new_server, old_server
    assert max(old_server.channel.num_allocated, new_server.channel.num_allocated) <= 2


@pytest.mark.parametrize("move", [MOVE, msgspec.structs.replace(MOVE, key=1, target=1), Move(key=0, epoch=1, target=2)])
def test_moves_of_absent_shards_are_refused(move: Move) -> None:
    old_server, _ = loaded()
    if move is MOVE:
        old_server.move(move)
    with pytest.raises(ProtocolError, match=f"cannot migrate shard {move.key} to server {move.target}"):
        old_server.move(move)


def test_pulls_uploads_and_downloads_follow_the_shard() -> None:
    old_server, new_server = loaded()
    old_server.push(*frame(1), 1)
    old_server.move(MOVE)
    old_server.push(*upload(0, 7.0), 2)
    for request in (Pull(key=0, sender=3, clock=5), Download(key=0, sender=4, wants="values")):
        old_server.push(request.pack(), np.empty(0, np.uint8), 3)
    deliver(old_server, new_server)
    acknowledged, pulled, (_, rank, body) = new_server.channel.calls
    assert (acknowledged, pulled, rank) == (("state", 2, b""), ("response", 3, 5, 2, [7.0] * NUMEL), 4)
    np.testing.assert_equal(read_arrays(body), {"values": [7.0] * NUMEL, "0/momentum_buffer": [1.0] * NUMEL})


@pytest.mark.parametrize(
    ("change", "num_bytes", "message"),
    [
        ({"key": 1}, 16, r"a PushHeader of shard 1 from rank 2: rank 0 holds \[0\] of 2 shards"),
        ({"key": 5}, 16, "a PushHeader of shard 5"),
        ({"numel": 5}, 16, r"are \(5, 16, 1, 4\), need \(4, 16, 1, 4\)"),
        ({"presence": b""}, 16, r"are \(4, 16, 0, 4\)"),
        ({"options": (0.5,)}, 16, r"are \(4, 16, 1, 1\)"),
        ({"payload_bytes": 12}, 16, r"are \(4, 12, 1, 4\)"),
        ({"payload_bytes": 12}, 12, "at most 16 bytes"),
        ({"payload_bytes": 20, "codec": 1}, 20, "at most 16 bytes"),
        ({"checksum": checksum(np.ones(16, np.uint8))}, 16, "its checksum does not fit its payload"),
    ],
)
def test_a_push_that_does_not_fit_is_refused(change: dict[str, Any], num_bytes: int, message: str) -> None:
    server, _ = loaded()
    with pytest.raises(ProtocolError, match=f"cannot accept .*{message}"):
        server.push(frame(1, **change)[0], np.zeros(num_bytes, np.uint8), 1)
    assert server.stats.num_pushes == 0


VALUES = np.zeros(NUMEL, np.float32)


@pytest.mark.parametrize(
    ("key", "arrays", "presence", "message"),
    [
        (1, {"values": VALUES}, b"\0", r"cannot accept a ShardTransfer of shard 1 .* holds \[1\]"),
        (8, {"values": VALUES}, b"\0", "cannot accept a ShardTransfer of shard 8 .* of 2 shards"),
        (0, {}, b"\0", "cannot take over shard 0"),
        (0, {"values": VALUES[1:]}, b"\0", "cannot take over shard 0"),
        (0, {"values": np.zeros(NUMEL)}, b"\0", "cannot take over shard 0"),
        (0, {"values": VALUES}, b"", "cannot take over shard 0"),
        (0, {"values": VALUES, "sum": VALUES[1:]}, b"\0", "cannot restore a sum"),
        (0, {"values": VALUES, "other": VALUES}, b"\0", "cannot restore an optimizer"),
        (0, {"values": VALUES, "7/x": VALUES}, b"\0", "cannot restore an optimizer"),
    ],
)
def test_a_shard_that_does_not_fit_is_refused(key: int, arrays: dict[str, Any], presence: bytes, message: str) -> None:
    old_server, new_server = loaded()
    old_server.move(MOVE)
    good = read_head(old_server.channel.bulk_messages[0][1][1:], ShardTransfer)
    good.contents.presence = bytearray(presence)
    described, body = pack_arrays(arrays)
    with pytest.raises(ProtocolError, match=message):
        new_server.frame(Message(0, msgspec.structs.replace(good, key=key, described=described).pack(), body))
    assert new_server.channel.calls == new_server.reported == []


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
