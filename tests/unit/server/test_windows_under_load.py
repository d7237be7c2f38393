"""Aggregation windows under load, and what a server counts of each group."""

from __future__ import annotations

import pytest
from pushes import push_header, server_protocol

from hpcps.core.config import StalenessConfig, WindowConfig
from hpcps.protocol.messages import PushHeader
from hpcps.server.actions import Accumulate, Action, Close, Reject
from hpcps.server.arrivals import GroupCounts, StepTimes

FIXED = WindowConfig(quorum_frac=0.5, deadline="fixed", fixed_s=1.0)


def push(group: int, clock: int, *, base: int = 0, groups: int = 4, generation: int = 0, since: int = 1) -> PushHeader:
    return push_header(group, clock, base_version=base, num_groups=groups, generation=generation, since_clock=since)


class Server:
    """A state machine with one shard; a script tells it of pushes by group and clock."""

    def __init__(self, window: WindowConfig = FIXED, staleness: StalenessConfig | None = None) -> None:
        self.protocol = server_protocol(window, staleness or StalenessConfig())

    def push(self, group: int, clock: int, at_s: float, *, base: int | None = None, queued: int = 0) -> list[Action]:
        """A push that was computed on the newest version, unless told otherwise."""
        self.protocol.num_queued = queued
        version = self.protocol.version(0) if base is None else base
        return self.protocol.on_push(push(group, clock, base=version), f"{group}.{clock}", now_s=at_s)


def closed(actions: list[Action]) -> list[int]:
    """Pushes in each window that was closed."""
    return [len(action.to) for action in actions if isinstance(action, Close)]


def let_in(actions: list[Action]) -> list[str]:
    return [action.token for action in actions if isinstance(action, Accumulate)]


# --- windows under load ---------------------------------------------------------------------------------


def test_queued_frames_are_processed_before_the_deadline_applies() -> None:
    """A server that was held up finds four frames; the clock is past the deadline all the time."""
    server = Server()
    server.push(0, 1, 5.0)
    assert closed(server.push(1, 1, 9.0, queued=2)) == [], "two of four are a quorum, but there are more"
    assert server.protocol.next_deadline_s == 9.0
    assert closed(server.protocol.on_end(3, {0: 0}, generation=0, now_s=9.0)) == [], "some are still queued"
    assert closed(server.push(2, 1, 9.0, queued=1)) == [3], "all live groups are in"


def test_queued_frames_may_belong_to_another_shard() -> None:
    server = Server()
    server.push(0, 1, 5.0)
    server.push(1, 1, 9.0, queued=1)
    server.protocol.num_queued = 0
    assert server.protocol.next_deadline_s == 9.0
    assert closed(server.protocol.on_timer(now_s=9.0)) == [2]


def test_a_group_that_pushes_again_waits_for_queued_frames() -> None:
    server = Server()
    server.push(0, 1, 5.0)
    server.push(1, 1, 5.1)
    assert closed(server.push(0, 2, 5.2, queued=2)) == []
    assert closed(server.push(2, 1, 5.2, queued=1)) == []
    actions = server.push(3, 1, 5.2)
    assert closed(actions) == [4]
    assert let_in(actions) == ["3.1", "0.2"]


def test_the_deadline_is_no_longer_than_a_step() -> None:
    """Three groups arrive 2 s after the first, which is 2.3 s by their median and jitter; steps take 2.1 s."""
    server = Server(WindowConfig(quorum_frac=0.5, deadline="mad", fixed_s=5.0, mad_k=3.0))
    for clock in range(1, 11):
        server.push(0, clock, 2.1 * clock)
        for group in range(1, 4):
            server.push(group, clock, 2.1 * clock + 2.0)
    server.push(0, 11, 30.0)
    assert server.protocol.next_deadline_s == pytest.approx(32.1)


def test_queued_pushes_give_no_arrival_time() -> None:
    server = Server()
    server.push(0, 1, 5.0)
    server.push(0, 2, 5.1)
    actions = server.push(1, 1, 5.5)
    assert [action.token for action in actions if isinstance(action, Accumulate)] == ["1.1", "0.2"]
    assert server.protocol.hand_over(0, now_s=5.5)[0].offsets_s == [0.5]


# --- waiting for all ------------------------------------------------------------------------------------


def test_a_group_that_has_ended_is_not_waited_for() -> None:
    server = Server(FIXED.replace(quorum_frac=1.0))
    for group in range(3):
        server.push(group, 1, 5.0)
    assert closed(server.protocol.on_end(3, {0: 0}, generation=0, now_s=6.0)) == [3]


def test_groups_that_wait_for_each_other_continue_after_a_timeout() -> None:
    """Group 0 waits here for group 1, which perhaps waits in the window of another shard."""
    server = Server(FIXED.replace(quorum_frac=1.0))
    server.push(0, 1, 5.0)
    server.push(0, 2, 5.1)
    assert closed(server.protocol.on_timer(now_s=6.0)) == []
    assert server.protocol.next_deadline_s == 10.0
    assert closed(server.protocol.on_timer(now_s=9.9)) == []
    assert closed(server.protocol.on_timer(now_s=10.0)) == [1]
    assert closed(server.protocol.on_timer(now_s=99.0)) == []
    assert server.protocol.next_deadline_s is None, "nobody waits any more"


# --- counts ---------------------------------------------------------------------------------------------


def test_counts_record_the_outcome_of_each_groups_pushes() -> None:
    """Group 1 is five times slower than group 0 and computes on what it had, with a cap of 2 versions."""
    server = Server(staleness=StalenessConfig(cap=2))
    dropped = []
    for clock in range(1, 13):
        server.push(0, clock, 2.0 * clock)
        server.push(2, clock, 2.0 * clock)
        server.protocol.on_timer(now_s=2.0 * clock + 1.0)
        if clock == 2:
            server.push(1, 1, 2.0 * clock + 1.1, base=1)
        elif clock % 3 == 0:
            actions = server.push(1, clock // 3 + 1, 2.0 * clock + 1.1, base=clock - 3)
            dropped += [action.dropped_in_a_row for action in actions if isinstance(action, Reject)]
    assert dropped == [1, 2, 3, 4]
    assert server.protocol.counts == {
        (0, 0): GroupCounts(used=12),
        (0, 1): GroupCounts(decayed=1, dropped=4, late=1, dropped_in_a_row=4),
        (0, 2): GroupCounts(used=12),
    }
    server.push(1, 6, 99.0)
    assert server.protocol.counts[0, 1] == GroupCounts(used=1, decayed=1, dropped=4, late=2)


def test_other_groups_have_other_paces_and_counts() -> None:
    server = Server()
    for clock in range(1, 4):
        for group in range(4):
            server.push(group, clock, 9.0 * clock)
    header = push(0, 4, base=3, groups=2, generation=1, since=4)
    server.protocol.on_push(header, "new", now_s=30.0)
    assert server.protocol.next_deadline_s == 31.0, "nothing is known of the new groups' steps"
    assert set(server.protocol.counts) == {(0, 0), (0, 1), (0, 2), (0, 3), (1, 0)}


def test_the_pace_of_groups() -> None:
    paces = StepTimes()
    assert paces.of([0, 1]) == (0.0, 0.0)
    for clock in range(4):
        paces.note_push(0, now_s=float(clock))
        paces.note_push(1, now_s=3.0 * clock)
    paces.note_push(2, now_s=5.0)
    assert paces.of([0]) == (1.0, 1.0)
    assert paces.of([0, 1, 2, 3]) == (2.0, 3.0)
    for clock in range(4, 13):
        paces.note_push(1, now_s=9.0 + 0.5 * (clock - 3))
    assert paces.of([0, 1]) == (0.75, 1.0), "the last nine steps count"
