"""The step's state machine and bucket readiness during backward, without tensors."""

from __future__ import annotations

import pytest

from hpcps.errors import DataError
from hpcps.worker.buckets import Buckets, Readiness
from hpcps.worker.step_state import GroupSum, LocalBatch, Phase, StepState


def members(*samples: int, sums_loss: bool = False) -> list[StepState]:
    """Each in a backward over its samples."""
    states = [StepState(rank, sums_loss=sums_loss) for rank in range(len(samples))]
    for state, own in zip(states, samples, strict=True):
        state.begin_gradient(LocalBatch(samples=own, group_samples=sum(samples), batch_id=1, num_members=len(samples)))
        state.enter_backward()
    return states


def summed(states: list[StepState], batch_ids: tuple[int, ...] = (1, 1, 1)) -> GroupSum:
    """Each has a gradient for the first of two parameters."""
    total = sum(
        state.summary(
            {"num_steps": 7.0 + at, "list": [at, 2], "left_after": 0},
            [True, False],
            batch_id=batch_ids[at],
            member=at,
            num_members=len(states),
        )
        for at, state in enumerate(states)
    )
    return [state.on_summary(total, members=range(len(states)), num_shared=2) for state in states][-1]


def test_a_step_goes_through_its_phases() -> None:
    first, second = members(3, 1)
    assert (first.phase, first.gradient.scale, second.gradient.scale) == (Phase.BACKWARD, 0.75, 0.25)
    first.leave_backward(syncs=True)
    assert first.accumulating and not first.is_between_steps
    found = summed([first, second])
    assert (found.total_weight, found.present, found.divisor) == (4, [True, False], 1)
    assert (found.facts["num_steps"].tolist(), found.facts["list"].tolist()) == ([7, 8], [[0, 2], [1, 2]])
    assert (first.phase, first.num_reduced, first.can_apply(1)) == (Phase.REDUCED, 1, False)
    first.apply(0)
    assert (first.is_between_steps, first.can_apply(0), first.can_apply(1)) == (True, False, True)
    first.reset()
    assert (first.phase, first.gradient.computed, first.num_gradients) == (Phase.EMPTY, False, 1)


def test_a_member_without_a_gradient_is_refused() -> None:
    states = members(2, 2, 4)
    states[2].abort_backward(syncs=True, has_sent=False)
    states[2].reset()
    states[2].join_without_gradient(8)
    with pytest.raises(DataError, match=r"has no gradient for a batch .* job\.any"):
        summed(states)


def test_a_backward_that_fails_on_all_members_has_no_weight() -> None:
    states = members(2, 4)
    states[0].abort_backward(syncs=True, has_sent=True)
    states[1].abort_backward(syncs=True, has_sent=True)
    assert states[1].phase is Phase.FAILED and states[1].awaits_sum
    assert summed(states).total_weight == 0


def test_an_overflow_takes_the_weight_of_one_member() -> None:
    states = members(3, 1)
    assert states[0].on_overflow(True)
    assert (summed(states).total_weight, states[1].last.divisor) == (1, 0.25)


def test_sums_are_not_divided() -> None:
    states = members(3, 1, sums_loss=True)
    assert [state.gradient.scale for state in states] == [1, 1]
    assert summed(states).divisor == 1


def test_members_that_disagree_get_an_error() -> None:
    with pytest.raises(DataError, match="workers are at different batches"):
        summed(members(1, 1), batch_ids=(1, 2))
    states = members(1, 1)
    states[0].custom_weight = 2.0
    with pytest.raises(DataError, match="1 of 2 workers called set_batch_weight"):
        summed(states)


def test_a_member_that_has_accumulated_more_passes_is_refused() -> None:
    states = members(1, 1)
    states[0].leave_backward(syncs=False)
    states[0].begin_gradient(LocalBatch(samples=1, group_samples=2, batch_id=1, num_members=2))
    with pytest.raises(DataError, match="rank 1 has accumulated fewer backward passes"):
        summed(states)


def test_buckets_are_complete_in_their_order_once_a_backward_was_counted() -> None:
    buckets, readiness = Buckets(4, [3, 1, 0]), Readiness()
    found = []
    for _ in range(2):
        readiness.reset(buckets)
        found.append([readiness.note([index]) for index in (1, 2, 1, 0)])  # parameter 1 is used twice
        readiness.end_backward()
    assert found == [[0, 0, 0, 0], [0, 1, 3, 4]]
    readiness.start(3)
    assert [readiness.is_late(index) for index in range(4)] == [False, True, True, False]
