"""The messages that the coordinator service sends when shards migrate, and when it stops migrating."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from hpcps.coordinator.service import CoordinatorService
from hpcps.core.config import RunConfig
from hpcps.core.events import (
    ExchangeEvent,
    GroupingEvent,
    GroupingKeptEvent,
    OptimizerEvent,
    PathEvent,
    ScriptEvent,
    SharesEvent,
)
from hpcps.core.layout import Roles, Route, Shard
from hpcps.errors import ProtocolError
from hpcps.protocol.control import Done, DrainTo, Move, Moved, Register, RouteChange, ServerFacts
from hpcps.protocol.control_base import ControlMessage
from hpcps.protocol.control_wire import decode_control
from hpcps.telemetry.event_log import EventLog
from hpcps.telemetry.logs import DETAIL

ROLES = Roles(servers=(0, 1, 2), workers=(3, 4))
ROUTE = Route(
    epoch=0,
    num_servers=3,
    shards=tuple(
        Shard(key=key, server=server, dtype="float32", begin=4 * key, numel=4, pieces=())
        for key, server in enumerate([0, 0, 1])
    ),
)
FACTS = [ServerFacts(server=server, bytes_per_s=1e9, memory_bytes=0) for server in range(3)]


class Bench:
    """A coordinator service whose messages are recorded."""

    def __init__(self, roles: Roles = ROLES) -> None:
        self.sent: list[tuple[int, ControlMessage]] = []
        channel = SimpleNamespace(rank=0, send=lambda rank, data: self.sent.append((rank, decode_control(data))))
        config = RunConfig(server_num=len(roles.servers))
        events = EventLog(None, rank=0)
        self.coordination = CoordinatorService(channel, config, roles=roles, events=events)  # type: ignore[arg-type]

    def open(self) -> None:
        for facts in FACTS:
            assert not self.coordination.has_facts
            self.coordination.on_message(facts)
        assert self.coordination.has_facts
        self.coordination.open(ROUTE)

    def take(self) -> list[tuple[int, ControlMessage]]:
        sent, self.sent = self.sent, []
        return sent


def moved(move: Move) -> Moved:
    return Moved(key=move.key, epoch=move.epoch, server=move.target, num_bytes=64, seconds=0.5)


def test_moves_go_to_the_source_server_and_route_changes_to_the_workers() -> None:
    bench = Bench()
    bench.open()
    coordination = bench.coordination
    assert coordination.is_quiescent
    coordination.on_message(DrainTo(rank=3, servers=[2]))
    own = coordination.take_own_messages()
    assert [move.key for move in own] == [0, 1], "two at once, both of this server"
    assert (coordination.take_own_messages(), bench.take(), coordination.is_quiescent) == ([], [], False)
    coordination.on_message(moved(own[0]))
    sent = bench.take()
    assert [(rank, type(message)) for rank, message in sent] == [(3, RouteChange), (4, RouteChange), (1, Move)]
    change, last = sent[0][1], sent[2][1]
    assert change == sent[1][1] == RouteChange(epoch=own[0].epoch, key=0, server=2)
    assert isinstance(last, Move)
    assert (last.key, last.target) == (2, 2)
    coordination.on_message(moved(own[1]))
    assert not coordination.is_quiescent
    coordination.on_message(moved(last))
    assert coordination.is_quiescent


def test_no_move_begins_once_a_worker_is_done() -> None:
    bench = Bench()
    bench.open()
    coordination = bench.coordination
    coordination.on_message(DrainTo(rank=3, servers=[2]))
    moves = [*coordination.take_own_messages(), *(message for _, message in bench.take() if isinstance(message, Move))]
    assert len(moves) == 2
    coordination.on_done(Done(rank=4))
    for move in moves:
        coordination.on_message(moved(move))
    assert coordination.is_quiescent, "the third shard stays"
    assert coordination.take_own_messages() == []
    assert {rank for rank, _ in bench.take()} == {3}, "who is done needs no route"
    coordination.on_message(DrainTo(rank=3, servers=[0]))
    assert bench.take() == []
    assert coordination.is_quiescent


def test_messages_about_an_unknown_route_are_refused() -> None:
    bench = Bench()
    with pytest.raises(ProtocolError, match="cannot accept DrainTo: there is no route between 3 servers yet"):
        bench.coordination.on_message(DrainTo(rank=3, servers=[2]))


def test_one_process_needs_no_server_facts() -> None:
    assert Bench(Roles(servers=(0,), workers=(0,))).coordination.has_facts


def test_a_single_server_has_no_moves() -> None:
    bench = Bench(Roles(servers=(0,), workers=(1,)))
    assert not bench.coordination.has_facts
    bench.coordination.on_message(FACTS[0])
    assert bench.coordination.has_facts
    bench.coordination.open(Route(epoch=0, num_servers=1, shards=()))
    with pytest.raises(ProtocolError, match="cannot accept Moved: there is no route between 1 servers"):
        bench.coordination.on_message(Moved(key=0, epoch=1, server=0, num_bytes=0, seconds=0.0))


def test_messages_for_other_services_are_refused() -> None:
    message = Register(rank=3, digest="", route="", tensors="", rules=[])
    with pytest.raises(ProtocolError, match="cannot accept Register on a server"):
        Bench().coordination.on_message(message)


def test_real_changes_of_batch_sizes_are_logged_at_a_limited_rate(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = Bench().coordination
    decisions = [(0, 8, "equal"), (1, 9, "first"), (2, 9, "kept"), (3, 10, "soon"), (4, 11, "latest"), (40, 11, "kept")]
    decisions += [(41, 12, "undone"), (42, 11, "back"), (80, 11, "kept"), (81, 8, "equal again"), (82, 13, "final")]
    with caplog.at_level("INFO", "hpcps"):
        for now_s, size, reason in decisions:
            monkeypatch.setattr("hpcps.coordinator.service.time", SimpleNamespace(monotonic=lambda at=now_s: at))
            service._report(SharesEvent(step=now_s, workers=(3, 4), counts=(size, 16 - size), reason=reason))
            service._show_progress(is_last=reason == "final")
    assert [message.partition(": ")[2] for message in caplog.messages] == ["first", "latest", "equal again", "final"]


def test_the_console_names_the_path_of_the_gradients_once(caplog: pytest.LogCaptureFixture) -> None:
    service = Bench().coordination
    sizes = {"num_nodes": 1, "num_chunks": 1, "chunk_bytes": 8, "link_bytes_per_s": (), "fractions": (1.0,)}
    exchange = ExchangeEvent(hosts=((3, 4),), push_codecs=(), reply_codec="", predicted_s=0.0, reason="", **sizes)
    path = PathEvent(what="reduction", chosen="servers", reason="one host")
    with caplog.at_level("INFO", "hpcps"):
        for event in (OptimizerEvent(on="workers", reason="one group"), path, exchange, path, exchange):
            service._report(event)
    assert caplog.messages == ["gradients are summed within one host, uncompressed"]


def test_the_console_says_why_torch_sums_the_gradients() -> None:
    path = PathEvent(what="reduction", chosen="torch", reason="the model is sharded", optimizer_on="workers")
    assert path.headline == "how workers sum their gradients: NCCL or gloo (the model is sharded)"


def test_the_console_has_short_lines_and_the_file_their_evidence(caplog: pytest.LogCaptureFixture) -> None:
    service = Bench().coordination
    links = {"hosts": ((3,), (4,)), "num_nodes": 2, "link_bytes_per_s": (3e7, 3e7), "fractions": (0.5, 0.5)}
    plan = {"num_chunks": 4, "chunk_bytes": 8, "predicted_s": 0.1, "reason": "first gradient", **links}
    rates = {"before_samples_per_s": 1.0, "samples_per_s": 2.0}
    events = [
        ExchangeEvent(push_codecs=("int8", "int8"), reply_codec="int8", **plan),
        PathEvent(what="transport", chosen="rma", reason="no step waits", optimizer_on="servers", codec="int8"),
        GroupingKeptEvent(generation=0, reason="hybrid: one group; predicted 1 s"),
        GroupingEvent(generation=1, groups=((3,), (4,)), reason="hybrid: 8 local steps; predicted 1 s", **rates),
    ]
    with caplog.at_level(DETAIL, "hpcps"):
        for event in (*events, ScriptEvent(text="the worker has logged this", warning="other")):
            service._report(event)
    assert caplog.messages[::2] == [
        "gradients are summed in two hops, as int8",
        "how pushes reach the servers: one-sided pushes, as int8",
        "worker groups are kept for now: hybrid: one group",
        "worker groups are now ranks [3], [4]: hybrid: 8 local steps",
    ]
    assert caplog.messages[1::2] == list(map(str, events))
    assert [each.levelname for each in caplog.records[::2]] == ["INFO"] * 4
    assert [each.levelno for each in caplog.records[1::2]] == [DETAIL] * 4
