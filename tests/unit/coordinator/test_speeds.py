"""When the coordinator fits the workers' speeds, and what it reports."""

from __future__ import annotations

import math

import numpy as np
import pytest

from hpcps.coordinator.speeds import Speeds
from hpcps.core.config import CapacityConfig
from hpcps.errors import DataError

WARMUP = CapacityConfig().settle_steps


def speeds(num_workers=1, *, events=None, **settings):
    return Speeds(CapacityConfig(**settings), range(num_workers), report=(events if events is not None else []).append)


def run(known, num_steps, *sample_s, work=32):
    """Steps of the first workers; returns whether each was followed by a fit."""
    fitted = []
    for _ in range(num_steps):
        for rank, each in enumerate(sample_s):
            known.record(rank, [work, work * each])
        fitted.append(known.update())
    return fitted


@pytest.mark.parametrize(("sample_s", "num_steps"), [(0.01, 2), (0.0001, 4)])
def test_the_first_estimate_needs_two_long_steps_or_four_short_ones(sample_s, num_steps):
    known = speeds()
    run(known, num_steps - 1, sample_s)
    assert not known.is_timed
    run(known, 1, sample_s)
    assert known.is_timed and not known.known and not known.update()
    assert known.lines.per_sample_s == pytest.approx(sample_s)


def test_short_steps_and_many_workers_are_fitted_less_often():
    assert all(run(speeds(), 50, 0.01))
    fitted = run(speeds(interval_steps=30), 90, 1e-5)
    assert [step for step, each in enumerate(fitted, 1) if each] == [*range(1, 9), WARMUP, WARMUP + 30, WARMUP + 60]
    assert sum(run(speeds(1000), 24, *[0.01] * 1000)[8:]) == 8


def test_several_steps_may_arrive_at_once():
    events = []
    known = speeds(events=events)
    for seconds in ([0.1] * 32, [0.1] * 26 + [0.3] * 6):
        known.record(0, [number for each in seconds for number in (10, each)])
        assert known.update() and known.measured
    assert known.lines.per_sample_s == pytest.approx(0.03)
    assert [(event.ratio, event.steps) for event in events] == [(pytest.approx(3), 6)]


@pytest.mark.parametrize(("ratio", "is_reported"), [(2.0, True), (1.1, False)])
def test_a_jump_is_followed_after_three_steps_and_reported_if_it_is_large(ratio, is_reported):
    events = []
    known = speeds(2, events=events)
    run(known, WARMUP, 0.002, 0.002)
    run(known, 3, 0.002, 0.002 * ratio)
    assert known.lines.per_sample_s == pytest.approx([0.002, 0.002 * ratio])
    assert list(map(str, events)) == ["rank 1 changed speed: 3 steps took 2.000 times as long as before"] * is_reported


def test_without_speed_tracking_the_first_line_stays():
    events = []
    known = speeds(events=events, rebalance=False)
    run(known, WARMUP, 0.002)
    run(known, 100, 0.006)
    assert (known.lines.per_sample_s, events) == (pytest.approx(0.002), [])


def test_given_speeds_hold_for_the_warm_up_and_then_for_a_worker_without_samples():
    known = speeds(3, prior=(3.0, 3.0, 1.0))
    run(known, WARMUP - 1, 0.002, 0.002)
    assert (known.known, known.measured) == (True, False)
    assert known.lines.per_sample_s == pytest.approx([1 / 3, 1 / 3, 1])
    run(known, 1, 0.002, 0.002)
    assert known.measured and known.lines.per_sample_s == pytest.approx([0.002, 0.002, 0.006])


def test_given_speeds_are_one_per_worker():
    with pytest.raises(DataError, match=r"cannot use capacity.prior: got 3 speeds, need 2 \(one per worker\)"):
        speeds(2, prior=(1.0, 2.0, 3.0))


@pytest.mark.parametrize("step", [(0, 1.0), (4, 0.0), (4, -1.0), (4, math.nan), (4, math.inf)])
def test_a_step_without_work_or_a_time_is_left_out(step):
    known = speeds()
    known.record(0, [4, 0.4, *step])
    assert known.update() and (known.num_steps, known.lines.per_sample_s) == (1, pytest.approx(0.1))


def test_the_event_has_the_lines_and_the_median_link_times():
    known = speeds(2)
    run(known, WARMUP, 0.001, 0.002)
    known.record(0, [], link_s=[0.1, 9.0, 0.1])
    event = known.to_event(caps=(0, 0), s_star=1.5)
    assert (event.workers, event.link_s, event.fixed_s, event.most_samples) == ((0, 1), (0.1, 0), (0, 0), (32, 32))
    assert event.per_sample_s == pytest.approx((0.001, 0.002)) and 0 < max(event.error_frac) < 0.01


def test_lines_are_refitted_when_the_unit_of_work_changes():
    known, work = speeds(), np.random.default_rng(2).lognormal(2, 0.6, (1, 40))
    known.record(0, [number for each in work[0, ::-1] for number in (8, 0.01 * each)])
    assert known.update() and known.lines.error_frac > 0.04
    known.change_unit(work, 0.01 * work, [40])
    assert known.update() and known.lines.error_frac < 0.01
    assert (known.num_steps, *known.lines.fixed_s, *known.lines.per_sample_s) == pytest.approx((40, 0, 0.01))


def test_stalls_count_from_the_third_on_and_are_forgotten():
    known = speeds(2)
    for is_known in (False, False, True):
        run(known, 9, 0.3, 0.3, work=1)
        run(known, 1, 0.3, 1.3, work=1)
        run(known, 1, 0.3, 0.3, work=1)
        assert bool(known.stalls_s()) == is_known
    assert {rank: each.sum() for rank, each in known.stalls_s().items()} == pytest.approx({0: 0, 1: 3})
    run(known, 250, 0.3, 0.3, work=1)
    assert known.stalls_s() == {}
