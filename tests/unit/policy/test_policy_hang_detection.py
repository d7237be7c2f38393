"""Long waits are reported, and only a hung job is ended."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import pytest

from hpcps.policy.hang_detection import HangDetector, Position

DEADLINE_S = 600.0
ALL_WAIT_S = 100.0


def at(place: str, *, waits_for: str = "", cpu_s: float = 0.0) -> Position:
    return Position(waits_for=waits_for, place=place, stacks=(place, "another thread"), cpu_s=cpu_s, num_blocks=0)


WAITS = at("a", waits_for="it")
IDLE = Position(waits_for="work", place="", stacks=("serve",), cpu_s=0.0, num_blocks=0)


def first_hang_s(where: Callable[[float], Mapping[int, Position]], until_s: float = 3000.0) -> float:
    """When the job of a server and two workers is found to hang; 0: never."""
    detector = HangDetector(3, DEADLINE_S)
    times = (5.0 * poll for poll in range(int(until_s / 5.0)))
    return next((now_s for now_s in times if detector.poll({0: IDLE, **where(now_s)}, now_s).hangs), 0.0)


def test_all_may_wait_while_one_works() -> None:
    assert not first_hang_s(lambda now_s: {1: WAITS, 2: at("loop", cpu_s=now_s / 2)})
    assert not first_hang_s(lambda now_s: {1: WAITS, 2: at(f"line {now_s}")})


def test_ranks_that_wait_for_each_other_are_a_hang() -> None:
    assert first_hang_s(lambda _: {1: WAITS, 2: at("b", waits_for="it")}) == ALL_WAIT_S
    assert first_hang_s(lambda now_s: {1: at("a", waits_for="it", cpu_s=now_s / 100), 2: WAITS}) == ALL_WAIT_S


def test_a_rank_stalled_outside_hpcps_gets_more_time() -> None:
    assert first_hang_s(lambda _: {1: WAITS, 2: at("upload")}) == DEADLINE_S


def test_an_unresponsive_rank_may_be_working() -> None:
    assert first_hang_s(lambda now_s: {1: WAITS} | ({2: WAITS} if now_s < 10 else {})) == DEADLINE_S
    assert not first_hang_s(lambda _: {1: WAITS})


def test_a_rank_that_nobody_waits_for_may_sleep() -> None:
    assert not first_hang_s(lambda _: {1: at("sleep"), 2: at("sleep")})


def test_progress_resets_the_timer() -> None:
    assert first_hang_s(lambda now_s: {1: WAITS, 2: at("b" if now_s < 50 else "c", waits_for="it")}) == 50 + ALL_WAIT_S


def test_time_in_which_the_job_was_stopped_does_not_count() -> None:
    detector = HangDetector(2, DEADLINE_S)
    assert not any(detector.poll({0: WAITS, 1: WAITS}, now_s).hangs for now_s in (0.0, 5.0, 4000.0, 4005.0))


def test_a_long_wait_is_reported_at_doubling_intervals() -> None:
    detector = HangDetector(2, DEADLINE_S)
    reported = []
    for now_s in range(0, 500, 5):
        status = detector.poll({0: WAITS, 1: at("b", cpu_s=now_s)}, float(now_s))
        if status.waits_s:
            assert status.waiting == 0
            reported.append(status.waits_s)
    assert reported == pytest.approx([30.0, 60.0, 120.0, 240.0, 480.0])


def test_only_a_stalled_rank_sends_its_stacks() -> None:
    def stuck(cpu_s: float) -> Position:
        return Position(waits_for="it", place="a", stacks=("main", "other"), cpu_s=cpu_s, num_blocks=0, stack_id=7)

    assert stuck(1.0).after(stuck(0.0), 2.0).stacks == ()
    assert stuck(1.01).after(stuck(1.0), 2.0).stacks == stuck(0.0).after(None, 0.0).stacks == ("main", "other")
    detector = HangDetector(1, 6.0)
    assert not detector.poll({0: stuck(1.0).after(stuck(0.0), 2.0)}, 2.0).hangs
    assert detector.poll({0: stuck(1.0)}, 4.0).hangs, "the stacks' return is no progress"
