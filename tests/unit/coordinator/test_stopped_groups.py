"""Groups of a DDP script whose loops end at different steps."""

from __future__ import annotations

import pytest

from hpcps.coordinator.pauses import Pauses
from hpcps.errors import DataError
from hpcps.protocol.batch_messages import Pause, PauseEnd


def barrier(rank, step, *, waits=True):
    return Pause(rank=rank, step=step, place=[0, 0, 0], waits=waits, call="barrier", site="train.py:9")


def trains(rank, step, call=""):
    return Pause(rank=rank, step=step, place=[9, 9, 0], call=call)


def test_a_worker_at_a_collective_waits_until_the_others_stop_too():
    pauses = Pauses(2)
    assert pauses.on_pause(barrier(1, 5)) == []
    assert pauses.on_pause(trains(2, 5)) == [(1, PauseEnd(merges=False, is_overtaken=True))]
    assert pauses.on_pause(trains(2, 6)) == [] and pauses.has_stopped_workers
    assert pauses.on_pause(barrier(2, 7)) == [(rank, PauseEnd(merges=True, steps=[5, 7])) for rank in (1, 2)]
    assert not pauses.has_stopped_workers


def test_a_forward_pass_of_one_rank_before_the_same_collective_is_no_error():
    pauses = Pauses(2)
    pauses.on_pause(barrier(1, 5))
    assert pauses.on_pause(trains(2, 5, "barrier")) == [(1, PauseEnd(merges=False))]


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    "messages", [(barrier(1, 5), trains(2, 5, "allreduce")), (barrier(1, 5, waits=False), trains(2, 6))]
)
def test_workers_that_cannot_meet_end_with_the_cause(messages, order):
    pauses = Pauses(2)
    first, second = messages[::order]
    pauses.on_pause(first)
    with pytest.raises(DataError, match="rank 1 has reached barrier at train.py:9 after step 5, but rank 2 trains on"):
        pauses.on_pause(second)


def test_workers_that_wait_at_different_collectives_after_different_steps_end_before_they_enter_them():
    pauses = Pauses(2)
    pauses.on_pause(barrier(1, 5))
    in_loop = Pause(rank=2, step=6, place=[0, 0, 0], waits=True, call="allreduce", site="train.py:7")
    with pytest.raises(DataError, match="barrier at train.py:9 after step 5, but .* at train.py:7 after step 6"):
        pauses.on_pause(in_loop)
