"""The arithmetic of the race against DDP. Runs no job."""

from __future__ import annotations

from pathlib import Path

import pytest
import race
from converge import seconds_to
from race import Result, batch_seconds, figures_of, needed_on
from race_courses import COURSES, SETTLING_STEPS
from race_rank import lined_up


def test_a_slow_warm_up_and_the_tail_do_not_count() -> None:
    ends_s = [5.0, 10.0, 10.5, 11.0, 11.5, 20.0, 30.0]
    workers = [[(end_s, size) for end_s in ends_s] for size in (6, 2)]
    assert batch_seconds(workers, batch=8, num_batches=3) == pytest.approx(0.5)


def test_a_batch_lasts_until_its_last_worker_ends() -> None:
    fast, slow = ([(step * step_s, 4) for step in range(20)] for step_s in (1.0, 3.0))
    assert batch_seconds([fast, slow], batch=8, num_batches=10) == pytest.approx(3.0)


def test_the_last_worker_may_change() -> None:
    early = [(end_s, 4) for end_s in (1.0, 2.0, 6.0, 7.0, 8.0)]
    late = [(end_s, 4) for end_s in (2.0, 3.0, 4.0, 5.0, 6.0)]
    assert batch_seconds([early, late], batch=8, num_batches=2) == pytest.approx(2.0)


def test_workers_meet_once_shortly_before_the_measured_batches() -> None:
    course = COURSES["mixed"]
    done: list[int] = []
    met_after = []
    for batch in lined_up(range(50), course, lambda: met_after.append(len(done))):
        done.append(batch)
    assert done == list(range(50))
    assert met_after == [course.warmup_steps - SETTLING_STEPS]


def test_figures_compare_the_contestants_that_ran() -> None:
    steps_s = {"ddp": 0.48, "ddp-tuned": 0.4, "lossless": 0.36, "fp16": 0.25, "int8": 0.3, "auto": 0.26}
    results = {("mixed", name): Result(step_s=step_s, peak_bytes=1, loss=0) for name, step_s in steps_s.items()}
    assert [figure.line() for figure in figures_of(results)] == [
        "figure race_lossless_mixed 0.9000 1 ok",
        "figure race_int8_mixed 1.6000 1.65 SHORT",
        "figure race_auto_mixed 1.0400 1.05 ok",
    ]
    assert needed_on("large") == ["ddp-tuned", "lossless", "hybrid"]


def test_the_fp16_hook_runs_wherever_int8_does() -> None:
    assert [name for name in COURSES if ("int8" in needed_on(name)) != ("ddp-fp16" in needed_on(name))] == []
    assert race.can_run("mixed", "ddp-fp16")
    assert race.script_of("mixed", "ddp-fp16", Path("out"))[1] == "ddp-fp16"
    steps_s = {"int8": 0.33, "ddp-fp16": 0.3}
    results = {("mixed", name): Result(step_s=step_s, peak_bytes=1, loss=0) for name, step_s in steps_s.items()}
    assert [figure.line() for figure in figures_of(results)] == ["figure race_int8_to_hook_mixed 1.1000 1 SHORT"]


@pytest.mark.parametrize(("target", "seconds"), [(5.0, 0.0), (3.0, 1.0), (1.5, 4.0), (0.5, None)])
def test_the_time_to_a_loss_is_interpolated(target: float, seconds: float | None) -> None:
    assert seconds_to([(0.0, 4.0), (2.0, 2.0), (6.0, 1.0)], target) == seconds
