"""A worker waits for its pull response, and backs off after timeouts."""

from __future__ import annotations

from hpcps.policy.pull_wait import PullWait


def test_the_wait_limit_is_a_fraction_of_a_typical_step() -> None:
    wait = PullWait(0.5)
    limits = []
    for index in range(6):
        limits.append(wait.limit_s(10.0 * index + (5.0 if index == 3 else 0.0)))
        wait.note(came=True)
    assert limits[0] == 0.0
    assert limits[-1] == 5.0


def test_timeouts_back_off_and_one_timely_response_resets_the_backoff() -> None:
    wait, waited = PullWait(1.0), []
    for index in range(300):
        arrives = index >= 150
        if wait.limit_s(float(index)):
            waited.append(index)
            wait.note(came=arrives)
    assert waited[:5] == [1, 3, 6, 11, 20]  # one step between, then two, four and so on
    assert len([index for index in waited if index < 150]) < 10
    first = next(index for index in waited if index >= 150)
    assert waited[-1] - first == len([index for index in waited if index >= first]) - 1


def test_a_wait_fraction_of_zero_never_waits() -> None:
    wait = PullWait(0.0)
    assert not any(wait.limit_s(float(index)) for index in range(9))
