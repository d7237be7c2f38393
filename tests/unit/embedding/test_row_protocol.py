"""The row protocol: a step waits for all members' gradients, and a lookup sees all of its worker's steps."""

from __future__ import annotations

import pytest

from hpcps.embedding.protocol import (
    Clock,
    RowGradients,
    RowProtocol,
    RowRequest,
    RowResponse,
    TableCall,
    pack_rows,
    unpack_rows,
)
from hpcps.errors import ProtocolError
from hpcps.protocol.messages import BulkKind
from hpcps.protocol.table_spec import RowInit


def part(clock: int, *, generation: int = 0, group: int = 0, num_members: int = 2) -> RowGradients:
    return RowGradients(
        clock=Clock(generation, group, clock),
        num_members=num_members,
        share_frac=1.0,
        counts=[2, 0],
        touched=[True, False],
        num_steps=clock,
        options=[{"lr": 0.1}, {"lr": 0.1}],
    )


def request(clock: int, *, group: int = 0, early: bool = False) -> RowRequest:
    return RowRequest(number=1, clock=Clock(0, group, clock), counts=[1, 1], prefetch=early)


def test_a_step_waits_for_all_members_and_for_the_one_before() -> None:
    protocol = RowProtocol()
    assert list(protocol.on_gradients(part(2), 5, "5b")) == []
    assert list(protocol.on_gradients(part(2), 4, "4b")) == []
    assert list(protocol.on_gradients(part(1), 5, "5a")) == []
    assert list(protocol.on_gradients(part(1), 4, "4a")) == [["4a", "5a"], ["4b", "5b"]]


def test_groups_and_generations_do_not_wait_for_each_other() -> None:
    protocol = RowProtocol()
    assert list(protocol.on_gradients(part(1), 4, "a")) == []
    assert list(protocol.on_gradients(part(1, group=1, num_members=1), 6, "b")) == [["b"]]
    assert list(protocol.on_gradients(part(1, generation=1, num_members=1), 4, "c")) == [["c"]]


def test_a_lookup_sees_its_workers_own_steps() -> None:
    protocol = RowProtocol()
    for name, wanted in {
        "first": request(0),
        "later": request(1),
        "other group": request(1, group=1),
        "early": request(1, early=True),
    }.items():
        protocol.on_request(wanted, name)
    assert protocol.take_ready() == ["first"]
    assert protocol.take_ready() == []
    assert protocol.waiting() == ["later", "other group", "early"]
    list(protocol.on_gradients(part(1, num_members=1), 4, "a"))
    assert protocol.take_ready() == ["later", "early"], "else its rows take the link first, and some arrive twice"


@pytest.mark.parametrize(
    "header",
    [
        request(3),
        part(3),
        RowResponse(number=7, changed=[1, 2]),
        TableCall(action="begin_load", number=1, table=2, initial=RowInit(-(2**63), 0.5)),
    ],
    ids=lambda header: type(header).__name__,
)
def test_messages_round_trip(
    header: RowRequest | RowGradients | RowResponse | TableCall,
) -> None:
    assert unpack_rows(pack_rows(header)) == header


@pytest.mark.parametrize("head", [b"", b"\xff", bytes([BulkKind.FRAME]), bytes([BulkKind.ROWS]) + b"\xc1"])
def test_malformed_messages_are_refused(head: bytes) -> None:
    with pytest.raises(ProtocolError, match="^cannot read a header"):
        unpack_rows(head)
