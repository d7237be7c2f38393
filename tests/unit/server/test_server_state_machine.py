"""The server's state machine, tested as tables of events and their expected actions."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from pushes import push_header, server_protocol

from hpcps.core.config import StalenessConfig, WindowConfig
from hpcps.errors import ProtocolError
from hpcps.protocol.messages import PushHeader
from hpcps.server.actions import Accumulate, Action, Close, Reject
from hpcps.server.state_machine import ServerProtocol

WINDOW = WindowConfig(quorum_frac=0.5, deadline="fixed", fixed_s=1.0)
NO_DECAY = StalenessConfig(decay="none")
HALF = StalenessConfig(decay="inverse")
"""A staleness of 1 counts a half."""


def server(
    window: WindowConfig = WINDOW,
    staleness: StalenessConfig = NO_DECAY,
    *,
    adaptive: bool = False,
    keys: int = 1,
    max_delay_frac: float = 1.0,
) -> ServerProtocol:
    """A server whose shards have their first values."""
    return server_protocol(window, staleness, range(keys), adaptive=range(adaptive), max_delay_frac=max_delay_frac)


def push(
    group: int, clock: int, *, base: int = 0, groups: int = 2, since: int = 1, batch_frac: float = 0.5, **fields: float
) -> PushHeader:
    return push_header(
        group, clock, base_version=base, num_groups=groups, since_clock=since, share_frac=batch_frac, **fields
    )


def short(actions: list[Action]) -> list[tuple[object, ...]]:
    """Actions as tuples one can read: add token weight, close version total scale pushes, tell clocks, no token.

    The sender of group 0 is rank 1, and so on: responses are identified by group.
    """
    lines: list[tuple[object, ...]] = []
    for action in actions:
        if isinstance(action, Accumulate):
            lines.append(("add", action.token, action.weight))
        elif isinstance(action, Close):
            lines.append(("close", action.version, action.total_weight, action.step_frac, len(action.to)))
            lines.append(("tell", action.version, tuple(sorted((rank - 1, clock) for rank, clock in action.to))))
        elif isinstance(action, Reject):
            lines.append(("no", action.token, action.reason))
            lines += [("tell", ((rank - 1, clock),)) for rank, clock in action.to]
    return lines


def test_a_window_closes_when_all_groups_are_in() -> None:
    protocol = server()
    assert short(protocol.on_push(push(0, 1), "a", now_s=5.0)) == [("add", "a", 2.0)]
    assert protocol.next_deadline_s == 6.0
    assert short(protocol.on_push(push(1, 1, weight=6.0), "b", now_s=5.5)) == [
        ("add", "b", 6.0),
        ("close", 1, 8.0, 1.0, 2),
        ("tell", 1, ((0, 1), (1, 1))),
    ]
    assert protocol.next_deadline_s is None
    assert protocol.version(0) == 1


def test_one_group_of_all_closes_at_once() -> None:
    protocol = server()
    for clock in (1, 2, 3):
        actions = protocol.on_push(push(0, clock, base=clock - 1, groups=1, batch_frac=1.0), "a", now_s=0.0)
        assert short(actions) == [("add", "a", 2.0), ("close", clock, 2.0, 1.0, 1), ("tell", clock, ((0, clock),))]


def test_the_deadline_closes_with_a_quorum_and_scales_by_the_batch_fraction() -> None:
    protocol = server()
    protocol.on_push(push(0, 1, groups=4, batch_frac=0.25), "a", now_s=5.0)
    assert protocol.on_timer(now_s=5.9) == []
    assert protocol.on_timer(now_s=6.0) == [], "one of four is no quorum"
    assert protocol.next_deadline_s is None
    # the deadline is over, so the group that makes the quorum closes the window
    assert short(protocol.on_push(push(1, 1, groups=4, batch_frac=0.25), "b", now_s=7.0)) == [
        ("add", "b", 2.0),
        ("close", 1, 4.0, 0.5, 2),
        ("tell", 1, ((0, 1), (1, 1))),
    ]


def test_the_timer_closes_overdue_windows() -> None:
    protocol = server(keys=2)
    protocol.on_push(push(0, 1), "a", now_s=5.0)
    protocol.on_push(push(0, 1, key=1), "c", now_s=5.5)
    assert protocol.next_deadline_s == 6.0
    assert short(protocol.on_timer(now_s=6.2)) == [("close", 1, 2.0, 0.5, 1), ("tell", 1, ((0, 1),))]
    assert protocol.next_deadline_s == 6.5
    assert [protocol.version(key) for key in (0, 1)] == [1, 0]


def test_a_group_that_laps_the_others_closes_with_a_quorum() -> None:
    protocol = server()
    protocol.on_push(push(0, 1), "a1", now_s=5.0)
    assert short(protocol.on_push(push(0, 2), "a2", now_s=5.1)) == [
        ("close", 1, 2.0, 0.5, 1),
        ("tell", 1, ((0, 1),)),
        ("add", "a2", 2.0),
    ]


def test_a_group_that_laps_is_held_without_a_quorum_and_blocks_no_other() -> None:
    protocol = server()
    protocol.on_push(push(0, 1, groups=4, batch_frac=0.25), "a1", now_s=5.0)
    assert protocol.on_push(push(0, 2, groups=4, batch_frac=0.25), "a2", now_s=5.1) == []
    assert protocol.on_push(push(0, 3, groups=4, batch_frac=0.25), "a3", now_s=5.2) == []
    # the second group makes the quorum: the window closes for the held ones, one version each
    assert short(protocol.on_push(push(1, 1, groups=4, batch_frac=0.25), "b1", now_s=5.3)) == [
        ("add", "b1", 2.0),
        ("close", 1, 4.0, 0.5, 2),
        ("tell", 1, ((0, 1), (1, 1))),
        ("add", "a2", 2.0),
    ]
    assert short(protocol.on_push(push(1, 2, groups=4, batch_frac=0.25), "b2", now_s=5.4)) == [
        ("add", "b2", 2.0),
        ("close", 2, 4.0, 0.5, 2),
        ("tell", 2, ((0, 2), (1, 2))),
        ("add", "a3", 2.0),
    ]


def late_push(staleness: StalenessConfig, *, adaptive: bool) -> list[tuple[object, ...]]:
    """Group 1 computed on version 0 and meets the window after version 1, together with group 0."""
    protocol = server(staleness=staleness, adaptive=adaptive)
    protocol.on_push(push(0, 1), "a1", now_s=5.0)
    protocol.on_timer(now_s=6.0)
    actions = protocol.on_push(push(1, 1, base=0, weight=4.0), "b1", now_s=6.5)
    return short([*actions, *protocol.on_push(push(0, 2, base=1), "a2", now_s=6.6)])


# staleness, adaptive; weights of b1 and a2, then total weight and learning rate scale of the window
# Each push is half of its own global batch, so before decay they weigh the same.
LATE = [
    (NO_DECAY, False, 4.0, 4.0, 8.0, 1.0),
    (HALF, False, 2.0, 4.25, 8.0, 1.0),
    (NO_DECAY, True, 4.0, 4.0, 8.0, 1.0),
    (HALF, True, 2.0, 4.25, 2.0 + 4.25, (2.0 + 4.25) / 8.0),
    (StalenessConfig(decay="inverse", cap=1, over_cap="drop"), False, 2.0, 4.25, 8.0, 1.0),
]


@pytest.mark.parametrize(("staleness", "adaptive", "late", "fresh", "total", "scale"), LATE)
def test_a_late_push_joins_the_next_window_with_its_decay(
    staleness: StalenessConfig, adaptive: bool, late: float, fresh: float, total: float, scale: float
) -> None:
    assert late_push(staleness, adaptive=adaptive) == [
        ("add", "b1", late),
        ("add", "a2", pytest.approx(fresh)),
        ("close", 2, pytest.approx(total), pytest.approx(scale), 2),
        ("tell", 2, ((0, 2), (1, 1))),
    ]


def test_a_push_over_the_cap_is_dropped_and_gets_a_response() -> None:
    protocol = server(staleness=StalenessConfig(cap=1, over_cap="drop"))
    for clock in (1, 2):
        protocol.on_push(push(0, clock, base=clock - 1), "a", now_s=2.0 * clock)
        protocol.on_timer(now_s=2.0 * clock + 1)
    assert short(protocol.on_push(push(1, 1, base=0), "b1", now_s=9.0)) == [
        ("no", "b1", "staleness 2 is over the cap of 1"),
        ("tell", ((1, 1),)),
    ]
    # the group continues
    assert short(protocol.on_push(push(1, 2, base=2), "b2", now_s=9.5)) == [("add", "b2", 2.0)]


def test_staleness_for_the_metrics_is_that_of_the_admission() -> None:
    protocol = server(staleness=HALF)
    protocol.on_push(push(0, 1), "a1", now_s=5.0)
    protocol.on_timer(now_s=6.0)
    actions = protocol.on_push(push(1, 1), "b1", now_s=6.5)
    assert actions == [Accumulate(0, "b1", 1.0, 1, late=True)]
    assert protocol.hand_over(0, now_s=6.5)[0].offsets_s == [1.5]


def test_a_window_without_weight_still_advances_the_version() -> None:
    protocol = server(adaptive=True)
    protocol.on_push(push(0, 1, weight=0.0), "a", now_s=0.0)
    assert short(protocol.on_push(push(1, 1, weight=0.0), "b", now_s=0.0)) == [
        ("add", "b", 0.0),
        ("close", 1, 0.0, 1.0, 2),
        ("tell", 1, ((0, 1), (1, 1))),
    ]


def test_duplicates_are_refused_wherever_the_first_one_is() -> None:
    protocol = server()
    protocol.on_push(push(0, 1, groups=4), "a1", now_s=0.0)
    protocol.on_push(push(0, 2, groups=4), "a2", now_s=0.0)
    protocol.on_push(push(0, 4, groups=4), "a4", now_s=0.0)
    for clock, where in ((1, "in the window"), (2, "held"), (4, "early")):
        actions = protocol.on_push(push(0, clock, groups=4), "again", now_s=0.0)
        assert short(actions) == [("no", "again", f"duplicate: clock {clock}")], where


def test_values_that_the_workers_hold_keep_version_0_until_the_first_update() -> None:
    protocol = server()
    assert [protocol.renew(0, is_held=is_held) for is_held in (True, False, True)] == [0, 1, 2]
    assert server_protocol(WINDOW, NO_DECAY, is_loaded=False).renew(0) == 1, "or a worker would not take them"


def test_a_push_that_overtakes_waits_for_the_one_before() -> None:
    protocol = server()
    assert protocol.on_push(push(0, 3, groups=1, batch_frac=1.0), "a3", now_s=0.0) == []
    assert protocol.on_push(push(0, 2, groups=1, batch_frac=1.0), "a2", now_s=0.0) == []
    assert short(protocol.on_push(push(0, 1, groups=1, batch_frac=1.0), "a1", now_s=0.0)) == [
        ("add", "a1", 2.0),
        ("close", 1, 2.0, 1.0, 1),
        ("tell", 1, ((0, 1),)),
        ("add", "a2", 2.0),
        ("close", 2, 2.0, 1.0, 1),
        ("tell", 2, ((0, 2),)),
        ("add", "a3", 2.0),
        ("close", 3, 2.0, 1.0, 1),
        ("tell", 3, ((0, 3),)),
    ]


@pytest.mark.parametrize("order", ["after", "before", "between"])
def test_a_group_at_its_end_is_waited_for_no_longer(order: str) -> None:
    """Group 1 ends at clock 1; its end arrives after its push, before it, or before group 0's second push."""
    protocol = server()
    if order == "before":
        assert protocol.on_end(1, {0: 1}, generation=0, now_s=0.0) == []
    protocol.on_push(push(0, 1), "a1", now_s=0.0)
    assert protocol.version(0) == 0, "the end says that a push of group 1 is still in flight"
    protocol.on_push(push(1, 1), "b1", now_s=0.0)
    if order == "after":
        assert protocol.on_end(1, {0: 1}, generation=0, now_s=0.0) == []
    lines = short(protocol.on_push(push(0, 2, base=1), "a2", now_s=0.1))
    if order == "between":
        assert lines == [("add", "a2", 2.0)]
        lines += short(protocol.on_end(1, {0: 1}, generation=0, now_s=0.2))
    assert lines == [("add", "a2", 2.0), ("close", 2, 2.0, 0.5, 1), ("tell", 2, ((0, 2),))]


def test_a_group_that_starts_again_is_waited_for_again() -> None:
    protocol = server()
    for group in (0, 1):
        protocol.on_push(push(group, 1), "-", now_s=0.0)
        protocol.on_end(group, {0: 1}, generation=0, now_s=0.0)
    assert len(short(protocol.on_push(push(0, 2, base=1), "a2", now_s=1.0))) == 3, "nobody else is live"
    assert len(short(protocol.on_push(push(1, 2, base=1), "b2", now_s=1.0))) == 1, "group 0 is live again"
    assert short(protocol.on_push(push(0, 3, base=2), "a3", now_s=1.0)) == [
        ("add", "a3", 2.0),
        ("close", 3, 4.0, 1.0, 2),
        ("tell", 3, ((0, 3), (1, 2))),
    ]


def test_a_new_grouping_closes_the_old_windows_and_keeps_the_version_count() -> None:
    protocol = server()
    protocol.on_push(push(0, 1), "a1", now_s=0.0)
    actions = protocol.on_push(push(0, 2, generation=1, groups=3, since=2, base=1), "b", now_s=0.0)
    assert short(actions) == [("close", 1, 2.0, 0.5, 1), ("tell", 1, ((0, 1),)), ("add", "b", 2.0)]
    assert short(protocol.on_push(push(1, 2), "old", now_s=0.0)) == [("no", "old", "old grouping: generation 0")]
    other = push(1, 2, generation=1, groups=2, since=2)
    assert short(protocol.on_push(other, "other", now_s=0.0)) == [("no", "other", "old grouping: generation 1")]


def test_a_new_grouping_may_begin_with_a_push_that_overtook() -> None:
    protocol = server()
    first = push(0, 1, generation=1, groups=1, batch_frac=1.0)
    second = push(0, 2, generation=1, groups=1, batch_frac=1.0)
    assert protocol.on_push(second, "a2", now_s=0.0) == []
    assert [line[0] for line in short(protocol.on_push(first, "a1", now_s=0.0))] == ["add", "close", "tell"] * 2


def test_ends_of_data_of_other_groupings() -> None:
    protocol = server()
    assert protocol.on_end(1, {0: 1}, generation=1, now_s=0.0) == [], "kept until that grouping begins"
    assert len(short(protocol.on_push(push(0, 2, generation=1, since=2), "a", now_s=0.0))) == 3
    assert protocol.on_end(0, {0: 2}, generation=0, now_s=0.0) == [], "old news"
    assert short(protocol.on_push(push(0, 3, generation=1, since=2, base=1), "a", now_s=0.0))[-1][0] == "tell"


def test_a_regrouping_lets_held_pushes_in_first() -> None:
    protocol = server()
    for clock in (1, 2):
        protocol.on_push(push(0, clock, groups=4, batch_frac=0.25), f"a{clock}", now_s=0.0)
    assert short(protocol.on_push(push(0, 3, generation=1, groups=1, since=3, batch_frac=1.0), "b", now_s=0.0)) == [
        ("close", 1, 2.0, 0.25, 1),
        ("tell", 1, ((0, 1),)),
        ("add", "a2", 2.0),
        ("close", 2, 2.0, 0.25, 1),
        ("tell", 2, ((0, 2),)),
        ("add", "b", 2.0),
        ("close", 3, 2.0, 1.0, 1),
        ("tell", 3, ((0, 3),)),
    ]


def test_a_push_of_more_groups_than_workers_is_refused() -> None:
    assert short(server().on_push(push(0, 1, groups=9), "t", now_s=0.0)) == [("no", "t", "9 groups of 8 workers")]


def test_a_gradient_before_the_initial_values_is_refused() -> None:
    protocol = server_protocol(WINDOW, NO_DECAY, is_loaded=False)
    assert short(protocol.on_push(push(0, 1), "a", now_s=0.0)) == [("no", "a", "no initial values yet")]


def test_a_push_on_a_version_that_does_not_exist_is_an_error() -> None:
    with pytest.raises(ProtocolError, match="got staleness -1"):
        server().on_push(push(0, 1, base=1), "a", now_s=0.0)


def test_the_mad_deadline_learns_from_late_groups() -> None:
    """Ten windows in which group 1 arrives 0.2 s after group 0: the deadline then lies a little later than that."""
    protocol = server(WindowConfig(quorum_frac=0.5, deadline="mad", fixed_s=5.0, mad_k=3.0, min_history=4))
    for clock in range(1, 11):
        protocol.on_push(push(0, clock, base=clock - 1), "a", now_s=10.0 * clock)
        protocol.on_push(push(1, clock, base=clock - 1), "b", now_s=10.0 * clock + 0.2)
    protocol.on_push(push(0, 11, base=10), "a", now_s=200.0)
    assert protocol.next_deadline_s == pytest.approx(200.23)
    protocol.on_timer(now_s=200.23)
    # what missed the window is measured from that window's opening
    protocol.on_push(push(1, 11, base=10), "b", now_s=200.9)
    assert protocol.version(0) == 11


def test_a_server_without_shards_is_idle() -> None:
    protocol = server(keys=0)
    assert protocol.next_deadline_s is None
    assert protocol.on_timer(now_s=1.0) == []


# --- changes from local steps --------------------------------------------------------------------------


def change(group: int, clock: int, **fields: int) -> PushHeader:
    return replace(push(group, clock, **fields), is_change=True)


def closes(actions: list[Action]) -> list[tuple[float, int, bool]]:
    return [(each.step_frac, len(each.to), each.is_change) for each in actions if isinstance(each, Close)]


def test_a_window_of_changes_waits_for_most_of_a_period_and_a_change_that_misses_it_keeps_its_weight() -> None:
    protocol = server(WindowConfig(), HALF, adaptive=True)
    assert closes(protocol.on_push(change(0, 1, base=-1), "a", now_s=10.0)) == []
    assert protocol.next_deadline_s == 15.0, "no period is known yet"
    assert closes(protocol.on_push(change(1, 1, base=-1), "b", now_s=10.0)) == [(1.0, 2, True)]
    protocol.on_push(change(0, 2, base=1), "a", now_s=14.0)
    assert protocol.next_deadline_s == 17.0
    assert closes(protocol.on_timer(now_s=17.0)) == [(0.5, 1, True)]
    assert short(protocol.on_push(change(1, 2, base=1), "b", now_s=18.0)) == [("add", "b", 2.0)]


def factors(actions):
    """What each push of one window is multiplied by."""
    (close,) = [each for each in actions if isinstance(each, Close)]
    added = [each for each in actions if isinstance(each, Accumulate)]
    return {each.token: each.weight / close.total_weight * close.step_frac for each in added}


def test_changes_of_one_turn_count_by_their_weights():
    protocol = server()
    actions = protocol.on_push(change(0, 1, weight=30), "many tokens", now_s=0.0)
    actions += protocol.on_push(change(1, 1, weight=10), "few tokens", now_s=0.0)
    assert factors(actions) == {"many tokens": 0.75, "few tokens": 0.25}


@pytest.mark.parametrize("make", [change, push], ids=["changes", "gradients"])
@pytest.mark.parametrize("migrates", [False, True])
@pytest.mark.parametrize("order", [("short", "late", "later"), ("late", "short", "later")])
@pytest.mark.parametrize("is_skipped", [False, True])
def test_pushes_of_different_steps_count_by_their_fractions_of_the_batch(order, migrates, make, is_skipped):
    """The first global batch has 40 samples, and the second has 4."""
    headers = {
        "short": make(0, 2, groups=3, weight=0 if is_skipped else 2, batch_frac=0.5),
        "late": make(1, 1, groups=3, weight=12, batch_frac=0.3),
        "later": make(2, 1, groups=3, weight=8, batch_frac=0.2),
    }
    window = WINDOW.replace(quorum_frac=0.3)
    protocol = server(window)
    protocol.on_push(make(0, 1, groups=3, weight=20), "first", now_s=0.0)
    assert closes(protocol.on_timer(now_s=9.0)) == [(0.5, 1, make is change)]
    actions = protocol.on_push(headers[order[0]], order[0], now_s=9.0)
    if migrates:
        given, _ = protocol.hand_over(0, now_s=9.0)
        protocol = server(window, keys=0)
        protocol.take_over(given, now_s=9.0)
    for name in order[1:]:
        actions += protocol.on_push(headers[name], name, now_s=9.0)
    assert factors(actions) == pytest.approx({"short": 0 if is_skipped else 0.5, "late": 0.3, "later": 0.2})


def test_a_change_gets_a_response_although_the_other_group_waits_to_regroup() -> None:
    protocol = server(WindowConfig(deadline="fixed", quorum_frac=1))
    assert closes(protocol.on_push(change(0, 1, base=-1), "a", now_s=10.0)) == []
    assert closes(protocol.on_timer(now_s=14.0)) == []
    assert protocol.next_deadline_s == 15.0
    assert closes(protocol.on_timer(now_s=15.0)) == [(0.5, 1, True)]


def test_without_a_delay_a_late_change_gets_an_immediate_response() -> None:
    protocol = server(WindowConfig(), max_delay_frac=0)
    protocol.on_push(change(0, 1, base=-1), "a", now_s=10.0)
    assert closes(protocol.on_timer(now_s=15.0)) == [(0.5, 1, True)]
    assert closes(protocol.on_push(change(1, 1, base=-1), "b", now_s=16.0)) == [(0.5, 1, True)]
    assert closes(protocol.on_push(change(1, 2, base=2), "b", now_s=17.0)) == []
    assert closes(protocol.on_push(change(0, 2, base=1), "a", now_s=18.0)) == [(1.0, 2, True)]


def test_a_late_change_does_not_wait_for_a_group_that_is_ahead() -> None:
    """That group may never push again: it waits for the late one, to regroup or to finish."""
    protocol = server(WindowConfig(deadline="fixed", quorum_frac=1))
    for clock, pushed_s, closed_s in [(1, 0.0, 10.0), (2, 11.0, 150.0)]:
        protocol.on_push(change(0, clock, base=clock - 1), "a", now_s=pushed_s)
        assert closes(protocol.on_timer(now_s=closed_s)) == [(0.5, 1, True)]
    assert closes(protocol.on_push(change(1, 1, base=0), "b", now_s=201.0)) == [(0.5, 1, True)]
    assert closes(protocol.on_push(change(1, 2, base=3), "b", now_s=202.0)) == [(0.5, 1, True)]
    assert closes(protocol.on_push(change(1, 3, base=4), "b", now_s=203.0)) == []
    assert closes(protocol.on_push(change(0, 3, base=2), "a", now_s=204.0)) == [(1.0, 2, True)]


def test_each_shard_has_its_own_end_which_holds_after_a_move() -> None:
    protocol, other = server(WindowConfig(), keys=2), server(WindowConfig(), keys=0)
    protocol.on_push(change(0, 1), "a", now_s=0.0)
    protocol.on_push(change(0, 1, key=1), "a", now_s=0.0)
    assert protocol.on_end(1, {~0: 0, ~1: 0}, generation=1, now_s=0.0) == []
    assert closes(protocol.on_end(1, {~0: 0, ~1: 1}, generation=0, now_s=0.0)) == [(0.5, 1, True)]
    assert other.on_end(1, {~0: 0, ~1: 1}, generation=0, now_s=0.0) == []
    assert other.take_over(protocol.hand_over(1, now_s=0.0)[0], now_s=0.0) == []
    assert closes(other.on_push(change(1, 1, key=1), "b", now_s=0.0)) == [(1.0, 2, True)]
    assert closes(other.on_push(change(0, 2, key=1, base=1), "a", now_s=0.0)) == [(0.5, 1, True)]


def test_once_all_groups_have_flushed_a_window_waits_for_all_again() -> None:
    protocol = server(WindowConfig())
    for group in (0, 1):
        protocol.on_push(change(group, 1), "", now_s=0.0)
        protocol.on_end(group, {~0: 1}, generation=0, now_s=0.0)
    assert closes(protocol.on_push(change(0, 2, base=1), "a", now_s=1.0)) == []


# --- assignments of local steps ------------------------------------------------------------------------


def responded(actions):
    """The (rank, clock) pairs of each response. Group g has rank g + 1."""
    return [each.to for each in actions if isinstance(each, Close | Reject) and each.to]


def send_change(protocol, group, clock, *, assigns=False, **options):
    header = replace(push(group, clock, **options), is_change=True, assigns=assigns)
    return responded(protocol.on_push(header, f"{group}/{clock}", now_s=0.0))


def test_an_assignment_follows_all_older_changes_and_counts_once():
    protocol = server()
    send_change(protocol, 0, 1)
    assert responded(protocol.on_timer(now_s=2.0)) == [((1, 1),)]
    assert send_change(protocol, 0, 2, assigns=True) == send_change(protocol, 0, 2, assigns=True) == []
    assert send_change(protocol, 1, 1) == [((2, 1),)]
    assert send_change(protocol, 1, 2, assigns=True) == [((1, 2), (2, 2))]


def test_assignments_wait_only_once_for_a_stalled_group():
    protocol = server()
    assert send_change(protocol, 0, 1, assigns=True) == []
    assert responded(protocol.on_timer(now_s=protocol.next_deadline_s)) == [((1, 1),)]
    assert send_change(protocol, 0, 2, assigns=True) == [((1, 2),)]
    assert send_change(protocol, 1, 1, weight=0.0, batch_frac=0.0) == [((2, 1),)]
    assert protocol.version(0) == 2


def test_a_waiting_assignment_migrates():
    protocol = server()
    send_change(protocol, 0, 1, assigns=True)
    assert protocol.hand_over(0, now_s=0.0)[1] == ["0/1"]
