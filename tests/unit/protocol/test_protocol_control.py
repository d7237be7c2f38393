"""Control messages survive a round trip; any other input raises ProtocolError and nothing else."""

from __future__ import annotations

import math

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hpcps.errors import ProtocolError
from hpcps.protocol.batch_messages import BarrierEnter, BarrierLeave, BatchAssignment, LoaderOpen, StepReport
from hpcps.protocol.control import (
    Done,
    EndOfData,
    Register,
    RegisterResponse,
    ServerFacts,
)
from hpcps.protocol.control_base import ControlMessage, Natural
from hpcps.protocol.control_wire import decode_control, encode_control

MESSAGES: list[ControlMessage] = [
    Register(rank=1, digest="ab-cd", route="{}", tensors="[]", rules=['"ü\\"']),
    RegisterResponse(refusal=""),
    LoaderOpen(rank=1, loader=0, num_samples=10, global_batch=4, trains=True),
    StepReport(
        rank=1,
        loader=0,
        epoch=2,
        index=3,
        num_epochs=4,
        timed=[4.0, 0.5],
        logged=["loss"],
        sums=[1.5],
        weights=[4.0],
        staleness=1,
    ),
    BatchAssignment(
        loader=0,
        epoch=1,
        index=2,
        end=False,
        start=3,
        count=4,
        group_count=5,
        batch_frac=0.5,
        generation=1,
        groups=[[1, 2], [3]],
    ),
    EndOfData(generation=0, group=0, clocks={0: 7}),
    BarrierEnter(rank=2, index=1),
    BarrierLeave(index=1),
    Done(rank=3),
    ServerFacts(server=1, bytes_per_s=1e9, memory_bytes=5),
]
values = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=8), inner, max_size=4),
    max_leaves=12,
)


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_a_message_round_trips(message: ControlMessage) -> None:
    assert decode_control(encode_control(message)) == message


@pytest.mark.parametrize("data", [b"", b"{", b"\xff\xfe", b"\x91" * 100_000])
def test_other_bytes_are_refused(data: bytes) -> None:
    with pytest.raises(ProtocolError, match="cannot read a control message of .* bytes"):
        decode_control(data)


@pytest.mark.parametrize(
    "value",
    [
        None,
        3,
        "Done",
        ["Done", {"rank": 1}],
        {"rank": 1},
        {"type": "Nobody"},
        {"type": "ControlMessage"},
        {"type": ["Done"], "rank": 1},
        {"type": "Done"},
        {"type": "Done", "rank": True},
        {"type": "Done", "rank": 1.0},
        {"type": "Done", "rank": "1"},
        {"type": "RegisterResponse", "refusal": None},
    ],
)
def test_other_values_are_refused(value: object) -> None:
    with pytest.raises(ProtocolError, match="cannot read a control message of .* bytes"):
        decode_control(msgspec.msgpack.encode(value))


@pytest.mark.parametrize("groups", [[1, 2], [["a"]], [[1.5]], "ab", {"a": [1]}, [[True]]])
def test_nested_lists_are_checked(groups: object) -> None:
    fields = msgspec.msgpack.decode(encode_control(MESSAGES[4]))
    with pytest.raises(ProtocolError, match=r"groups"):
        decode_control(msgspec.msgpack.encode({**fields, "groups": groups}))


# message, what is changed, what is said
OUT_OF_RANGE = [
    (MESSAGES[5], {"group": -1}, "Expected .* at `..group"),
    (MESSAGES[3], {"index": -1}, "Expected .* at `..index"),
    (MESSAGES[3], {"timed": [4.0, math.nan]}, "Expected .* at `..timed"),
    (MESSAGES[3], {"timed": [4.0, math.inf]}, "Expected .* at `..timed"),
    (MESSAGES[3], {"timed": [4.0]}, "differ in length"),
    (MESSAGES[3], {"link_s": [-0.5]}, "Expected .* at `..link_s"),
    (MESSAGES[3], {"num_samples": -3}, "Expected .* at `..num_samples"),
    (MESSAGES[3], {"sums": []}, "differ in length"),
    (MESSAGES[4], {"groups": [[1, -2]]}, "Expected .* at `..groups"),
    (MESSAGES[4], {"cost_weights": [-math.inf]}, "Expected .* at `..cost_weights"),
    (MESSAGES[8], {"logged": ["loss"]}, "differ in length"),
    (MESSAGES[5], {"clocks": {0: -1}}, "Expected .* at `..clock"),
    (MESSAGES[6], {"index": 2**63}, "Expected .* at `..index"),
    (MESSAGES[9], {"bytes_per_s": math.inf}, "Expected .* at `..bytes_per_s"),
    (MESSAGES[4], {"cost_weights": [math.nan]}, "Expected .* at `..cost_weights"),
]


@pytest.mark.parametrize(("message", "change", "said"), OUT_OF_RANGE)
def test_numbers_out_of_range_are_refused(message: ControlMessage, change: dict[str, object], said: str) -> None:
    fields = msgspec.msgpack.decode(encode_control(message))
    with pytest.raises(ProtocolError, match=said):
        decode_control(msgspec.msgpack.encode({**fields, **change}))


def test_a_script_may_log_any_number() -> None:
    message = msgspec.structs.replace(MESSAGES[3], sums=[-math.inf])  # type: ignore[type-var]
    assert decode_control(encode_control(message)) == message


def test_another_package_can_declare_a_message() -> None:
    decode_control(encode_control(Done(rank=3)))  # the decoder exists before the new message does

    class Flush(ControlMessage, frozen=True, kw_only=True):
        num_bytes: Natural

    assert decode_control(encode_control(Flush(num_bytes=3))) == Flush(num_bytes=3)
    with pytest.raises(ProtocolError, match="Expected .* at `..num_bytes"):
        decode_control(encode_control(Flush(num_bytes=-1)))


@settings(deadline=None, max_examples=300, derandomize=True)
@given(data=st.binary(max_size=60))
def test_random_bytes_give_only_protocol_errors(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        decode_control(data)


@pytest.mark.slow
@settings(deadline=None, max_examples=300, derandomize=True)
@given(message=st.sampled_from(MESSAGES), data=st.data())
def test_one_changed_field_is_valid_or_a_protocol_error(message: ControlMessage, data: st.DataObject) -> None:
    fields = msgspec.msgpack.decode(encode_control(message))
    field = data.draw(st.sampled_from(sorted(fields)))
    changed = msgspec.msgpack.encode({**fields, field: data.draw(values)})
    try:
        decoded = decode_control(changed)
    except ProtocolError:
        return
    assert type(decoded) is type(message)


def with_groups(groups: list[list[int]]) -> BatchAssignment:
    empty = dict.fromkeys(("loader", "epoch", "index", "start", "count", "group_count", "generation"), 0)
    return BatchAssignment(end=False, batch_frac=0.0, groups=groups, **empty)


@pytest.mark.parametrize(
    "groups", [[list(range(2, 10_000))], [[rank] for rank in range(2, 10_000)], [[5, 6, 9], [7, 1], [2, 3], [4]]]
)
def test_groups_round_trip_in_a_message_of_constant_size(groups: list[list[int]]) -> None:
    data = encode_control(with_groups(groups))
    assert decode_control(data) == with_groups(groups) and len(data) < 300


@pytest.mark.parametrize(
    "runs", [[[1, 2]], [[1], [1, 1]], [[1, 2], [3, 1]], [[1, 2**40], [2**40, 1]], [[], [0, 2**40]]]
)
def test_runs_that_describe_no_groups_are_refused(runs: list[list[int]]) -> None:
    with pytest.raises(ProtocolError):
        decode_control(encode_control(msgspec.structs.replace(with_groups([]), group_runs=runs)))
