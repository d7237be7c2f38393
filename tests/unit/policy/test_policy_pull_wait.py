"""A worker waits for its pull response, and backs off after timeouts."""

from __future__ import annotations

from hpcps.policy.pull_wait import PullWait


def test_it_waits_for_a_part_of_a_usual_step() -> None:
    wait = PullWait(0.5)
    limits = []
    for index in range(6):
        limits.append(wait.limit_s(10.0 * index + (5.0 if index == 3 else 0.0)))
        wait.note(came=True)
    assert limits[0] == 0.0
    assert limits[-1] == 5.0


def test_waits_in_vain_get_rare_and_one_answer_in_time_brings_them_back() -> None:
    wait, waited = PullWait(1.0), []
    for index in range(300):
        comes = index >= 150
        if wait.limit_s(float(index)):
            waited.append(index)
            wait.note(came=comes)
    assert waited[:5] == [1, 3, 6, 11, 20]  # one step between, then two, four and so on
    assert len([index for index in waited if index < 150]) < 10
    first = next(index for index in waited if index >= 150)
    assert waited[-1] - first == len([index for index in waited if index >= first]) - 1


def test_no_patience_never_waits() -> None:
    wait = PullWait(0.0)
    assert not any(wait.limit_s(float(index)) for index in range(9))
