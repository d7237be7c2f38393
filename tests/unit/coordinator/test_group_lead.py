"""Which workers the coordinator holds back when their group is ahead."""

from __future__ import annotations

import pytest
from regrouping_cases import coordinator, request

from hpcps.coordinator.state_machine import Response
from hpcps.protocol.batch_messages import BarrierEnter, BatchAssignment


def assigned(responses: list[Response]) -> list[tuple[int, int]]:
    """The rank and the batch of each assignment."""
    return sorted((rank, response.index) for rank, response in responses if isinstance(response, BatchAssignment))


def test_the_lead_of_a_group_is_bounded() -> None:
    made = coordinator(2, mode="async", ssp=2)
    assert assigned(made.on_request(request(1, 0))) == [(1, 0)]
    assert assigned(made.on_request(request(1, 1))) == [(1, 1)], "nobody else has begun"
    assert assigned(made.on_request(request(2, 0))) == [(2, 0)]
    assert assigned(made.on_request(request(1, 2, done=1))) == [(1, 2)]
    assert assigned(made.on_request(request(1, 3, done=2))) == []
    assert assigned(made.on_request(request(1, 4, done=3))) == []
    assert assigned(made.on_request(request(2, 1))) == [(2, 1)]
    assert assigned(made.on_request(request(2, 2, done=1))) == [(1, 3), (2, 2)]
    assert assigned(made.on_request(request(2, 3, done=2))) == [(1, 4), (2, 3)]


def test_a_member_gets_its_part_of_a_batch_that_was_drawn() -> None:
    made = coordinator(4, prior=(2.0, 2.0, 1.0, 1.0), ssp=1)
    for rank in (3, 4, 1, 2):
        made.on_request(request(rank, 0))
    assert assigned(made.on_request(request(1, 1))) == [(1, 1)]
    assert assigned(made.on_request(request(2, 1))) == [(2, 1)]
    assert assigned(made.on_request(request(1, 2, done=1))) == []
    assert assigned(made.on_request(request(2, 2, done=1))) == []
    assert assigned(made.on_request(request(3, 1, done=1))) == [(3, 1)], "its mate has not made the step"
    assert assigned(made.on_request(request(4, 1, done=1))) == [(1, 2), (2, 2), (4, 1)]


def test_a_group_without_samples_left_is_not_waited_for() -> None:
    made = coordinator(2, mode="async", ssp=1, num_samples=16, batch=8)
    for rank in (1, 2):
        made.on_request(request(rank, 0))
    assert assigned(made.on_request(request(1, 1))) == [(1, 1)]
    assert assigned(made.on_request(request(1, 2, done=1))) == [(1, 2)], "the end"


@pytest.mark.parametrize("leaves", [False, True])
def test_a_worker_that_waits_or_has_left_is_not_waited_for(leaves: bool) -> None:
    made = coordinator(2, mode="async", ssp=1)
    for rank in (2, 1):
        made.on_request(request(rank, 0))
    made.on_request(request(1, 1))
    assert assigned(made.on_request(request(1, 2, done=1))) == []
    if leaves:
        assert assigned(made.on_request(request(2, 1, leaves=True))) == [(1, 2), (2, 1)]
    else:
        assert assigned(made.on_barrier(BarrierEnter(rank=2, index=1))) == [(1, 2)]
        assert assigned(made.on_request(request(1, 3, done=2))) == [(1, 3)]
        made.on_barrier(BarrierEnter(rank=1, index=1))
        assert assigned(made.on_request(request(1, 4, done=3))) == [(1, 4)], "a lead from a pause does not count"
        assert assigned(made.on_request(request(1, 5, done=4))) == []
        assert assigned(made.on_request(request(2, 1, done=1))) == [(1, 5), (2, 1)]


def test_a_worker_that_starts_late_is_not_behind() -> None:
    made = coordinator(3, mode="async", ssp=2)
    for index in range(6):
        for rank in (1, 2):
            made.on_request(request(rank, index, done=index))
    made.on_request(request(3, 0))
    assert assigned(made.on_request(request(1, 6, done=6))) == [(1, 6)]
    assert assigned(made.on_request(request(1, 7, done=7))) == [(1, 7)]
    assert assigned(made.on_request(request(1, 8, done=8))) == []


def test_the_bound_may_change_while_it_runs() -> None:
    made = coordinator(2, mode="async", ssp=1)
    for rank in (1, 2):
        made.on_request(request(rank, 0))
    made.on_request(request(1, 1))
    for index in (2, 3, 4):
        assert assigned(made.on_request(request(1, index, done=index - 1))) == []
    assert assigned(made.set_ssp(3)) == [(1, 2), (1, 3)]
    assert assigned(made.set_ssp(0)) == [(1, 4)]
    assert assigned(made.on_request(request(1, 5, done=4))) == [(1, 5)]
    assert assigned(made.set_ssp(1)) == []
    assert assigned(made.on_request(request(1, 6, done=5))) == [(1, 6)], "one ahead, counted from where the bound began"
    assert assigned(made.on_request(request(1, 7, done=6))) == []
    assert assigned(made.on_request(request(2, 1, done=1))) == [(1, 7), (2, 1)]


def test_a_worker_gets_the_batches_that_it_must_prefetch() -> None:
    """Two DataLoader workers take four batches each before there is a first: nobody could begin without."""
    made = coordinator(2, mode="async", ssp=1)
    for index in range(5):
        for rank in (1, 2):
            assert assigned(made.on_request(request(rank, index, held=4))) == [(rank, index)]
    assert assigned(made.on_request(request(1, 5, held=4))) == [(1, 5)]
    assert assigned(made.on_request(request(1, 6, held=4, done=1))) == []
