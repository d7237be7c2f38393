"""Shard handover between two state machines: the new server repeats nothing that the old one did."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from pushes import push_header, server_protocol

from hpcps.core.config import StalenessConfig, WindowConfig
from hpcps.protocol.messages import PushHeader
from hpcps.server.actions import Accumulate, Action, Close, Reject
from hpcps.server.shard_state import KeyState, Window
from hpcps.server.state_machine import ServerProtocol

SHARD, OTHER = 0, 1
WINDOW = WindowConfig(quorum_frac=0.5, deadline="fixed", fixed_s=1.0)


def server(*keys: int, loaded: bool = True) -> ServerProtocol:
    return server_protocol(WINDOW, StalenessConfig(decay="none"), keys, is_loaded=loaded)


def push(group: int, clock: int, *, groups: int = 2, since: int = 1, **fields: int) -> PushHeader:
    return push_header(group, clock, num_groups=groups, since_clock=since, **fields)


def short(actions: list[Action]) -> list[tuple[object, ...]]:
    lines: list[tuple[object, ...]] = []
    for action in actions:
        if isinstance(action, Accumulate):
            lines.append(("add", action.token))
        elif isinstance(action, Close):  # the sender of group 0 is rank 1, and so on
            lines.append(("close", action.key, action.version, action.total_weight, len(action.to)))
            to = tuple(sorted((rank - 1, clock) for rank, clock in action.to))
            lines.append(("tell", action.key, action.version, to))
        elif isinstance(action, Reject):
            lines.append(("no", action.token, action.reason))
    return lines


def over_the_wire(state: KeyState) -> KeyState:
    again = msgspec.msgpack.decode(msgspec.msgpack.encode(state), type=KeyState)
    assert again == state
    return again


def test_an_open_window_continues_at_the_new_server() -> None:
    source, target = server(SHARD), server()
    source.on_push(push(0, 1), "a1", now_s=5.0)
    state, waiting = source.hand_over(0, now_s=5.25)
    assert (state.window.groups, state.window.weight, state.window.opened_s, waiting) == ({0: (1, 1)}, 2.0, -0.25, [])
    assert source.next_deadline_s is None

    assert target.take_over(over_the_wire(state), now_s=100.0) == []
    assert target.next_deadline_s == 100.75, "a quarter of a second is over"
    assert short(target.on_push(push(0, 1), "a1", now_s=100.1)) == [("no", "a1", "duplicate: clock 1")]
    assert short(target.on_push(push(1, 1), "b1", now_s=100.2)) == [
        ("add", "b1"),
        ("close", 0, 1, 4.0, 2),
        ("tell", 0, 1, ((0, 1), (1, 1))),
    ]


def test_queued_frames_move_with_the_shard_and_are_no_duplicates() -> None:
    source, target = server(SHARD), server()
    for clock in (1, 2, 4):
        source.on_push(push(0, clock, groups=4), f"a{clock}", now_s=0.0)
    source.on_push(push(1, 3, groups=4), "b3", now_s=0.0)
    state, waiting = source.hand_over(0, now_s=0.0)
    assert waiting == ["a2", "a4", "b3"], "held first, then those that overtook"
    target.take_over(over_the_wire(state), now_s=0.0)
    assert short(target.on_push(push(0, 4, groups=4), "a4", now_s=0.0)) == []
    assert short(target.on_push(push(0, 2, groups=4), "a2", now_s=0.0)) == [], "held: its group is in the window"
    assert short(target.on_push(push(0, 2, groups=4), "again", now_s=0.0)) == [("no", "again", "duplicate: clock 2")]
    assert short(target.on_push(push(1, 1, groups=4), "b1", now_s=0.0)) == [
        ("add", "b1"),
        ("close", 0, 1, 4.0, 2),
        ("tell", 0, 1, ((0, 1), (1, 1))),
        ("add", "a2"),
    ]


def test_a_window_that_is_due_by_now_closes_at_once() -> None:
    source, target = server(SHARD), server(OTHER)
    source.on_push(push(0, 1), "a1", now_s=5.0)
    state, _ = source.hand_over(0, now_s=5.5)
    state.shift(-1.0)
    assert short(target.take_over(state, now_s=0.0)) == [
        ("close", 0, 1, 2.0, 1),
        ("tell", 0, 1, ((0, 1),)),
    ]


def test_arrival_offsets_of_late_groups_count_from_the_missed_windows_opening() -> None:
    source, target = server(SHARD), server()
    source.on_push(push(0, 1), "a1", now_s=5.0)
    source.on_timer(now_s=6.0)
    state, _ = source.hand_over(0, now_s=6.5)
    assert (state.missed, state.missed_s, state.offsets_s) == ({0}, -1.5, [])
    target.take_over(over_the_wire(state), now_s=50.0)
    target.on_push(push(1, 1), "b1", now_s=50.25)
    state, _ = target.hand_over(0, now_s=50.5)
    assert state.offsets_s == [1.75]


def test_a_shard_without_values_may_move() -> None:
    source, target = server(SHARD, loaded=False), server()
    state, waiting = source.hand_over(0, now_s=0.0)
    assert (state.version, waiting) == (-1, [])
    assert target.take_over(over_the_wire(state), now_s=0.0) == []
    assert target.version(0) == -1
    assert target.renew(0, is_held=True) == 0


def test_a_shard_keeps_its_grouping_on_a_target_that_lags_behind() -> None:
    source, target = server(SHARD), server(OTHER)
    target.on_push(push(0, 1, key=1, groups=1), "old", now_s=0.0)
    source.on_push(push(2, 4, groups=3, generation=2, since=4), "c4", now_s=0.0)
    target.on_end(1, {0: 4}, generation=2, now_s=0.0)
    state, _ = source.hand_over(0, now_s=0.0)
    assert target.take_over(over_the_wire(state), now_s=0.0) == []
    # group 1 ends at clock 4, as the target had learned before that grouping began
    target.on_push(push(1, 4, groups=3, generation=2, since=4), "b4", now_s=0.0)
    lines = short(target.on_push(push(0, 4, groups=3, generation=2, since=4), "a4", now_s=0.0))
    assert lines[1] == ("close", 0, 1, 6.0, 3)
    target.on_push(push(0, 5, groups=3, generation=2, since=4), "a5", now_s=0.0)
    lines = short(target.on_push(push(2, 5, groups=3, generation=2, since=4), "c5", now_s=0.0))
    assert lines[1] == ("close", 0, 2, 4.0, 2), "group 1 is waited for no longer"


def test_a_shard_of_an_older_grouping_begins_the_targets_with_its_next_push() -> None:
    source, target = server(SHARD), server(OTHER)
    source.on_push(push(0, 1), "a1", now_s=0.0)
    target.on_push(push(0, 3, key=1, groups=1, generation=1, since=3), "x", now_s=0.0)
    target.take_over(over_the_wire(source.hand_over(0, now_s=0.0)[0]), now_s=0.0)
    assert short(target.on_push(push(0, 1), "again", now_s=0.0)) == [("no", "again", "duplicate: clock 1")]
    lines = short(target.on_push(push(0, 3, groups=1, generation=1, since=3), "a3", now_s=0.0))
    assert lines[:3] == [("close", 0, 1, 2.0, 1), ("tell", 0, 1, ((0, 1),)), ("add", "a3")]
    assert [line[0] for line in lines[3:]] == ["close", "tell"]
    assert short(target.on_push(push(0, 1), "again", now_s=0.0)) == [("no", "again", "old grouping: generation 0")]


@pytest.mark.parametrize("is_told_first", [False, True])
def test_an_end_of_data_holds_for_a_shard_that_was_moving_and_the_later_one_counts(is_told_first: bool) -> None:
    source, target = server(SHARD), server()
    for group, clock in ((0, 1), (1, 1), (0, 2)):
        source.on_push(push(group, clock), "", now_s=0.0)
    state, _ = source.hand_over(0, now_s=0.0)
    events = [
        lambda: target.take_over(over_the_wire(state), now_s=0.0),
        lambda: target.on_end(1, {0: 1}, generation=0, now_s=0.0),
    ]
    first, second = reversed(events) if is_told_first else events
    assert first() == []
    assert short(second()) == [("close", 0, 2, 2.0, 1), ("tell", 0, 2, ((0, 2),))]
    # what the group said before it ended arrives last
    assert target.on_end(1, {0: 0}, generation=0, now_s=0.0) == []
    assert ("close", 0, 3, 2.0, 1) in short(target.on_push(push(0, 3), "a3", now_s=0.0))


def test_groups_of_an_older_grouping_missed_nothing() -> None:
    source = server(SHARD, OTHER)
    source.on_push(push(1, 1), "b1", now_s=0.0)
    source.on_push(push(0, 2, key=1, groups=1, generation=1, since=2), "a2", now_s=0.0)
    state, _ = source.hand_over(0, now_s=5.0)
    assert (state.received, state.missed) == ({0: 1}, set())


def test_a_shard_keeps_its_number_of_groups() -> None:
    source, target = server(SHARD), server()
    source.on_push(push(0, 1, groups=3), "a", now_s=0.0)
    target.take_over(source.hand_over(0, now_s=0.0)[0], now_s=0.0)
    assert short(target.on_push(push(1, 1), "x", now_s=0.0)) == [("no", "x", "old grouping: generation 0")]


FINE = KeyState(
    key=0,
    part=0,
    version=3,
    generation=1,
    num_groups=2,
    received={0: 5, 1: 5},
    window=Window(opened_s=-0.5, groups={1: (2, 5)}, clocks={5}, weight=2.0, decayed=1.0, share_frac=0.5),
    missed=frozenset([0]),
    offsets_s=[0.25],
    staleness=[1, 0],
    deficit_frac=0.25,
)
WRONG: list[tuple[str, Any]] = [
    ("version", -2),
    ("version", 1.5),
    ("generation", -2),
    ("num_groups", -1),
    ("received", {2: 5}),
    ("received", {0: 1.5}),
    ("groups", {1: [2, -1]}),
    ("groups", {2: [2, 1]}),
    ("groups", {1: [5]}),
    ("weight", -1.0),
    ("weight", float("nan")),
    ("decayed", float("inf")),
    ("share_frac", -0.5),
    ("opened_s", float("nan")),
    ("missed", [2]),
    ("offsets_s", [0.1, -0.1]),
    ("offsets_s", ["a"]),
    ("staleness", [1, -1]),
    ("deficit_frac", -0.5),
]


@pytest.mark.parametrize(("field", "value"), WRONG)
def test_a_state_out_of_range_is_refused(field: str, value: Any) -> None:
    fields = msgspec.to_builtins(over_the_wire(FINE))
    (fields if field in fields else fields["window"])[field] = value
    with pytest.raises(msgspec.ValidationError, match=f"{field}|are not below"):
        msgspec.convert(fields, KeyState)
