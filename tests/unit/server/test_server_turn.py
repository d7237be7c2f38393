"""A server's turn: the queue length that its state machine sees, and bulk messages without a handler."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest

from hpcps.comm.channel import BulkMessage, Control, Event, Push
from hpcps.core.config import RunConfig
from hpcps.core.layout import Roles
from hpcps.errors import ProtocolError
from hpcps.protocol.control import EndOfData
from hpcps.protocol.control_wire import encode_control
from hpcps.protocol.messages import BulkKind
from hpcps.server.loop import ServerLoop
from hpcps.telemetry.event_log import EventLog
from hpcps.transport.timeline import Timeline

ROLES = Roles(servers=(0, 1), workers=(2, 3))
END = Control(2, encode_control(EndOfData(generation=0, group=0, clocks={0: 1})))
NOTHING = np.zeros(0, np.uint8)
PUSH = Push(2, bytes([BulkKind.FRAME]), NOTHING)
BULK = BulkMessage(0, bytes([BulkKind.FRAME]), NOTHING)


def loop_of(events: list[Event]) -> ServerLoop:
    channel = SimpleNamespace(rank=1, take=lambda: events, send=lambda rank, data: None, timeline=Timeline())
    return ServerLoop(
        channel,  # type: ignore[arg-type]
        RunConfig(server_num=2),
        roles=ROLES,
        make_rule=lambda *_: None,  # type: ignore[arg-type,return-value]
        events=EventLog(None, rank=1),
    )


@pytest.mark.parametrize(
    ("events", "queued"),
    [([END, PUSH], [1, 0]), ([END, BULK, END, PUSH], [2, 1, 1, 0]), ([PUSH, END], [0, 0])],
)
def test_frames_of_the_same_turn_are_queued_from_its_start(events: list[Event], queued: list[int]) -> None:
    loop = loop_of(events)
    protocol = SimpleNamespace(num_queued=0)
    loop._parts = SimpleNamespace(protocol=protocol, store=SimpleNamespace(shards={}), poll=lambda: False)  # type: ignore[assignment]
    seen: list[int] = []
    loop._handlers |= dict.fromkeys((EndOfData, BulkKind.FRAME), lambda *_: seen.append(protocol.num_queued))
    loop.turn()
    assert seen == queued


def test_a_shard_before_the_shard_layout_is_refused() -> None:
    loop = loop_of([BULK])
    with pytest.raises(
        ProtocolError, match="cannot accept a bulk message from rank 0: rank 1 has no shard layout yet; run the same"
    ):
        loop.turn()
