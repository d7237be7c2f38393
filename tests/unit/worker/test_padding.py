"""Time and memory of batches that are padded to their longest sample. The lengths are lognormal."""

from __future__ import annotations

import numpy as np
import pytest

from hpcps.policy.memory import FitPaddedMemory, PaddedPeak
from hpcps.worker.observer import Observer
from hpcps.worker.padding import PaddedTime, Widths

GIB = 2**30
EVEN = 8
WANTED = 12


def last_size(seed, *, worst_gib=74, limit=10**6, multiple=1, square_frac=0.0, knows_widths=True, num_steps=1000):
    """Run the faster of two workers on 80 GiB, of which the worst even batch needs ``worst_gib``; 0: out of memory."""
    lengths = np.random.default_rng(seed).lognormal(5.5, 0.6, (num_steps, 2 * EVEN)).clip(max=limit)
    lengths = multiple * np.ceil(lengths / multiple)
    longest = lengths.max()
    observer = Observer(None, num_servers=0)
    peak = 0
    observer.watch_memory(lambda: (peak, 80 * GIB))
    for step, row in enumerate(lengths):
        size = min(WANTED, observer.take().max_samples or EVEN)
        width = float(row[:size].max())
        observer.begin_batch(size, alike=True, width=width * knows_widths, even_size=EVEN)
        used_frac = (1 - square_frac) * width / longest + square_frac * (width / longest) ** 2
        peak = int(GIB * (10 + (worst_gib - 10) * size / EVEN * used_frac))
        if peak > 80 * GIB:
            return 0
        observer.end_compute(size)
        if not step:
            observer.reset_peaks()
    return size


@pytest.mark.slow
@pytest.mark.parametrize("data", [{}, {"limit": 1024}, {"multiple": 8}, {"square_frac": 0.5}], ids=str)
@pytest.mark.parametrize("num_runs", [3, pytest.param(50, marks=pytest.mark.slow)])
def test_a_job_that_fits_with_even_batches_still_fits(data, num_runs):
    assert min(last_size(seed, **data) for seed in range(num_runs)) >= EVEN


def test_that_job_fails_if_the_widths_are_unknown():
    assert last_size(0, knows_widths=False) == 0


@pytest.mark.parametrize("data", [{"worst_gib": 22}, {"worst_gib": 48, "limit": 512}], ids=str)
def test_the_batch_grows_where_memory_is_free(data):
    assert last_size(0, **data) == WANTED


def test_flat_peaks_are_not_taken_for_free_samples():
    peaks = [PaddedPeak(EVEN, width, 40 * GIB + width) for width in range(100, 200, 10)]
    assert FitPaddedMemory().decide(peaks, 80 * GIB, max_width=1000, even_size=EVEN).max_samples == EVEN


@pytest.mark.parametrize("power", [0.0, 0.7, 1.0, 2.0])
def test_time_shows_the_speed_and_not_the_lengths(power):
    fit = PaddedTime()
    widths = np.random.default_rng(0).lognormal(0, 0.4, 200)
    slowdowns = np.repeat([1.0, 3.0], 100)
    usual_s = [fit.usual_s(EVEN, width, seconds=by * width**power) for width, by in zip(widths, slowdowns, strict=True)]
    assert usual_s[80:] == pytest.approx(slowdowns[80:] * widths.mean() ** power, rel=0.1)


def test_the_first_batches_show_the_ratio_of_the_speeds_and_no_fixed_time():
    widths = np.random.default_rng(0).lognormal(0, 0.4, (2, 24))
    for own, unit_s, later in zip(widths, (1, 2), (10, 6), strict=True):
        fit = PaddedTime()
        fit.begin([EVEN, EVEN], EVEN * widths[:, 0])
        for size, width in zip([EVEN] * 4 + [later] * 20, own, strict=True):
            usual_s = fit.usual_s(size, width, seconds=unit_s * size * width)
            assert usual_s == pytest.approx(unit_s * size * widths[:, 0].mean())


def test_an_input_that_is_not_per_sample_is_no_padding():
    fit = PaddedTime()
    widths = Widths()
    for size in (8, 8, 12, 12, 4):
        widths.add(size, 10 + 1000 / size)
        assert fit.usual_s(size, 10 + 1000 / size, seconds=size) == size
    assert not widths.vary
