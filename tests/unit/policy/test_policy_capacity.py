"""Lines through step times, changes of speed and stalls."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hpcps.policy.capacity import History, Lines, SpeedFit, find_stalls


def follow(work, seconds, *, every=1, **options):
    """Fit after every few steps. Rows are workers, oldest step first; returns the fit, and the changes by step."""
    work, seconds = np.broadcast_arrays(np.atleast_2d(work).astype(float), np.atleast_2d(seconds))
    fit, changes = SpeedFit(len(work), **options), []
    for end in range(every, work.shape[1] + 1, every):
        recent = (each[:, :end][:, ::-1][:, :64] for each in (work, seconds))
        changes += [(end, change) for change in fit.update(*recent, np.full(len(work), end))]
    return fit, changes


def line_of(fit):
    return fit.lines.fixed_s[0], fit.lines.per_sample_s[0]


def noise(frac, *shape, seed=0):
    return np.exp(np.random.default_rng(seed).normal(0, frac, shape))


@pytest.mark.parametrize(
    ("sizes", "true", "found"),
    [
        ([32] * 4 + [48] * 16, (0.01, 0.002), (0.01, 0.002)),
        ([32] * 4 + [96] * 16, (0.5, 0.002), (0.5, 0.002)),
        ([20] * 20, (0.02, 0.001), (0.0, 0.002)),
        ([30] * 4 + [34] * 16, (0.034, 0.001), (0.0, 0.002)),
        ([20] * 4 + [40] * 16, (-0.01, 0.001), (0.0, 0.00075)),
        ([1] * 4 + [256] * 16, (0.1, 0.0), (0.098, 0.002 / 256)),
    ],
    ids=["a line", "mostly fixed", "one size", "close sizes", "below the origin", "flat"],
)
def test_the_line_through_exact_steps(sizes, true, found):
    fit, _ = follow(sizes, true[0] + true[1] * np.array(sizes))
    assert line_of(fit) == pytest.approx(found, rel=0.021, abs=1e-9)


def test_a_new_size_is_no_change_of_speed_and_its_line_outlives_the_old_size():
    sizes = np.array([32] * 10 + [96] * 200)
    fit, changes = follow(sizes, 0.05 + 0.001 * sizes)
    assert (changes, line_of(fit)) == ([], pytest.approx((0.05, 0.001)))


def test_larger_steps_that_are_shorter_are_a_change_of_speed():
    fit, [(step, change)] = follow([32] * 10 + [64] * 5, [0.32] * 10 + [0.16] * 5)
    assert (step, change.ratio, line_of(fit)) == (13, pytest.approx(0.25), pytest.approx((0.0, 0.0025)))


def test_drift_is_not_taken_for_a_fixed_cost():
    """Measured on a core that became faster just as its batch grew."""
    times_ms = [148, 155, 194, 189, 197, 185, 180, 179, 193, 198, 162, 167, 158, 165, 163, 186, 203, 178, 127, 123]
    fit, _ = follow([32] * 2 + [42] * 14 + [46] * 4, np.array(times_ms) / 1000)
    assert line_of(fit) == pytest.approx((0.0, 0.004), rel=0.05)


@pytest.mark.parametrize("overhead", [0, 16, 64])
def test_a_probe_recovers_a_line_under_noise_and_stalls(overhead):
    sizes = np.tile([24, 40], (100, 32))
    seconds = (overhead + sizes) * noise(0.05, 100, 64) * np.where(noise(1, 100, 64, seed=1) > 5, 20, 1)
    fit, _ = follow(sizes, seconds, slope_sigmas=0.0)
    assert fit.lines.seconds([32]) == pytest.approx(overhead + 32, rel=0.05)
    assert np.mean(np.abs(fit.lines.per_sample_s - 1) < 2 * fit.slope_error_frac * fit.lines.per_sample_s) > 0.9


@pytest.mark.parametrize("every", [1, 8])
@pytest.mark.parametrize("ratio", [2.0, 0.5])
def test_a_jump_is_found_within_four_steps_or_at_the_next_fit(ratio, every):
    factors = np.where(np.arange(112) >= 100, ratio, 1.0)
    fit, changes = follow(1, factors * noise(0.1, 20, 112), every=every)
    assert sorted(change.worker for _, change in changes) == list(range(20))
    assert all(103 <= step <= 104 and abs(change.num_steps - (step - 100)) <= 2 for step, change in changes)
    assert fit.lines.per_sample_s == pytest.approx(ratio, rel=0.12)


def test_a_change_keeps_the_overhead():
    sizes = np.array([32] * 10 + [96] * 13)
    fit, _ = follow(sizes, (0.05 + 0.001 * sizes) * np.array([1] * 20 + [3] * 3))
    assert line_of(fit) == pytest.approx((0.15, 0.003))


@pytest.mark.slow
def test_noise_and_lone_stalls_raise_next_to_no_alarm_and_the_error_is_not_understated():
    stalls = np.where(np.random.default_rng(1).random((200, 500)) < 0.01, 5, 1)
    fit, changes = follow(1, noise(0.1, 200, 500) * stalls)
    assert len([step for step, _ in changes if step > 22]) <= 1
    assert 0.5 < np.std(np.log(fit.lines.per_sample_s) / fit.lines.error_frac) < 1.1


def test_a_short_preemption_is_no_change():
    assert follow(1, np.repeat([0.002, 0.006, 0.002], [60, 10, 30]))[1] == []
    assert follow(1, np.repeat([0.002, 0.006], [60, 30]))[1][0][0] == 77


def test_a_slow_drift_is_followed():
    drift = 1.001 ** np.arange(1000)
    fit, _ = follow(1, drift * noise(0.05, 20, 1000), every=10)
    assert fit.lines.per_sample_s == pytest.approx(drift[-1], rel=0.06)


@pytest.mark.slow
@settings(deadline=None, max_examples=100, derandomize=True)
@given(st.lists(st.tuples(st.floats(0.1, 1e4), st.floats(1e-6, 1e3)), min_size=1, max_size=20))
def test_every_fit_is_usable(steps):
    fit, _ = follow(*zip(*steps, strict=True))
    assert 0 <= line_of(fit)[0] < np.inf and 0 < line_of(fit)[1] < np.inf


def test_only_lone_long_steps_are_stalls():
    work = np.array([[3, 5] * 3, [1] * 6, [1] * 6, [1] * 6])
    seconds = np.array([[0.3, 0.5] * 3, [0.3] * 3 + [0.9] * 3, [0.01, 0.09] * 3, [0.3, 1.3, 0.3, 0.3, 0.3, 1.3]])
    assert find_stalls(work, seconds) == pytest.approx(np.outer([0, 0, 0, 1], [0, 1, 0, 0, 0, 0]))


def test_a_history_keeps_the_newest_records_of_each_worker():
    history = History(3, num_kept=3, width=2)
    history.add(0, range(10))
    history.add(1, [7, 8])
    assert history.table().tolist() == [[[8, 6, 4], [7, 1, 1], [1, 1, 1]], [[9, 7, 5], [8, 1, 1], [1, 1, 1]]]
    assert (history.counts, history.medians().tolist()) == ([5, 1, 0], [6, 7, 0])


def test_a_worker_without_samples_takes_no_time():
    lines = Lines.of([2, 1], fixed_s=[1, 9])
    assert (lines.seconds([4, 0]).tolist(), lines.delayed(np.ones(2)).finish_s([4, 0])) == ([3, 0], 4)
