"""Splitting a global batch into local batch sizes."""

from __future__ import annotations

import dataclasses

import numpy as np
import pytest

from hpcps.core.config import CapacityConfig
from hpcps.errors import ConfigError, PlanError
from hpcps.policy.capacity import Lines
from hpcps.policy.partition import equal_batch_sizes, split_batch, varied_batch_sizes


def fits_of(*speeds):
    return Lines.of(speeds)


def partition(*, min_batch_size=1, max_batch_size=0, dead_band_frac=0.05):
    def decide(lines, total, *, caps=(), current=()):
        high = [min(cap or total, max_batch_size or total) for cap in caps or [0] * len(lines.fixed_s)]
        return split_batch(lines, total, high=high, least=min_batch_size, current=current, band_frac=dead_band_frac)

    return decide


def warmup_batch_sizes(total, num_workers, step, caps=()):
    return varied_batch_sizes(total, [cap or total for cap in caps or [0] * num_workers], step)


# speeds, total, counts, finish
PARTITIONS = [
    ((3, 2, 1, 1), 7, (3, 2, 1, 1), 1.0),
    ((3, 2, 1, 1), 256, (111, 73, 36, 36), 37.0),
    ((1, 1, 1), 8, (3, 3, 2), 3.0),
    ((2, 2, 2, 1, 1, 1), 256, (58, 57, 57, 28, 28, 28), 29.0),
    ((5,), 12, (12,), 2.4),
    ((1, 1), 0, (0, 0), 0.0),
    ((1, 100), 10, (1, 9), 1.0),
]


@pytest.mark.parametrize(("speeds", "total", "counts", "finish_s"), PARTITIONS)
def test_partition_table(speeds: tuple[float, ...], total: int, counts: tuple[int, ...], finish_s: float) -> None:
    decision = partition()(fits_of(*speeds), total)
    assert sum(decision.counts) == total
    assert decision.counts == counts
    assert decision.best_s == pytest.approx(finish_s)
    assert "predicted step" in decision.reason


def test_fixed_cost_moves_samples_to_the_worker_without_it() -> None:
    fits = Lines.of([1, 1], fixed_s=[4.0, 0])
    decision = partition()(fits, 10)
    assert decision.counts == (3, 7)
    assert decision.best_s == 7.0


def test_a_minimum_of_zero_lets_a_slow_worker_idle() -> None:
    fits = Lines.of([1, 1], fixed_s=[100.0, 0])
    assert partition(min_batch_size=0)(fits, 10).counts == (0, 10)
    assert partition(min_batch_size=1)(fits, 10).counts == (1, 9)


def test_caps_hold_and_the_rest_goes_elsewhere() -> None:
    assert partition(max_batch_size=4)(fits_of(10, 1, 1), 9).counts == (4, 3, 2)


def test_caps_that_hold_too_little_are_refused_with_caps_and_need() -> None:
    with pytest.raises(PlanError, match=r"cannot place 13 samples on 3 workers: their caps hold 12; raise partition"):
        partition(max_batch_size=4)(fits_of(1, 1, 1), 13)


def test_minimum_falls_where_the_batch_is_too_small() -> None:
    decision = partition(min_batch_size=1)(fits_of(1, 3, 2, 1), 2)
    assert decision.counts == (0, 1, 1, 0)
    decision = partition(min_batch_size=4)(fits_of(100, 1, 1), 7)
    assert decision.counts == (3, 2, 2)


def test_small_gains_leave_the_partition_unchanged() -> None:
    fits = fits_of(3, 1)
    kept = partition()(fits, 200, current=(148, 52))
    assert kept.counts == (148, 52)
    assert "sizes kept: a change must gain 5.0%" in kept.reason
    moved = partition(dead_band_frac=0.0)(fits, 200, current=(148, 52))
    assert moved.counts == (150, 50)


@pytest.mark.parametrize(("error_frac", "counts"), [(0.01, (35, 29)), (0.05, (32, 32))])
def test_sizes_change_only_for_a_gain_above_the_noise(error_frac, counts):
    lines = dataclasses.replace(fits_of(1.2, 1), error_frac=np.full(2, error_frac))
    assert partition()(lines, 64, current=(32, 32)).counts == counts


def test_large_gains_change_the_partition() -> None:
    decision = partition()(fits_of(3, 1), 40, current=(20, 20))
    assert decision.counts == (30, 10)


def test_a_current_partition_outside_the_bounds_is_not_kept() -> None:
    decision = partition(max_batch_size=149)(fits_of(3, 1), 200, current=(151, 49))
    assert decision.counts == (149, 51)


def test_a_dead_band_of_everything_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"cannot accept capacity.dead_band_frac: got 1.0"):
        CapacityConfig(dead_band_frac=1.0)


def test_ten_thousand_workers_and_a_million_samples() -> None:
    fits = fits_of(*(1 + worker % 4 for worker in range(10_000)))
    decision = partition()(fits, 1_000_000)
    assert sum(decision.counts) == 1_000_000
    assert decision.counts[:4] == (40, 80, 120, 160)
    assert decision.best_s == pytest.approx(40.0)


def test_devices_with_constant_step_time_stay_even() -> None:
    assert partition()(Lines.of([1e30] * 3, fixed_s=1.0), 3000).counts == (1000, 1000, 1000)


def test_equal_partition_table() -> None:
    assert equal_batch_sizes(10, 4) == (3, 3, 2, 2)
    assert equal_batch_sizes(2, 3) == (1, 1, 0)
    assert equal_batch_sizes(0, 2) == (0, 0)


# total, workers, batch sizes of steps 0, 1, 2, 3
WARMUP = [
    (128, 4, [(40, 24, 40, 24), (24, 40, 24, 40), (40, 24, 40, 24), (24, 40, 24, 40)]),
    (96, 3, [(37, 22, 37), (26, 44, 26), (37, 22, 37), (26, 44, 26)]),
    (8, 4, [(3, 1, 3, 1), (1, 3, 1, 3), (3, 1, 3, 1), (1, 3, 1, 3)]),
    (3, 2, [(2, 1), (1, 2), (2, 1), (1, 2)]),
    (1, 2, [(1, 0), (0, 1), (1, 0), (0, 1)]),
    (9, 1, [(9,), (9,), (9,), (9,)]),
]


@pytest.mark.parametrize(("total", "num_workers", "expected"), WARMUP)
def test_warm_up_table(total: int, num_workers: int, expected: list[tuple[int, ...]]) -> None:
    assert [warmup_batch_sizes(total, num_workers, step) for step in range(4)] == expected


def test_warm_up_keeps_the_cap() -> None:
    assert warmup_batch_sizes(128, 4, 0, caps=[34] * 4) == (34, 30, 34, 30)
    assert warmup_batch_sizes(128, 4, 0, caps=[32] * 4) == (32, 32, 32, 32)


def test_ideal_speed_up_is_mean_over_least_speed() -> None:
    assert partition()(fits_of(3, 2, 1, 1), 28).speedup == pytest.approx(1.75)
    assert partition()(fits_of(2, 2, 2, 1, 1, 1), 18).speedup == pytest.approx(1.5)
    assert partition()(fits_of(1, 1), 10).speedup == pytest.approx(1.0)
    capped = partition(max_batch_size=5, dead_band_frac=0.0)
    assert capped(fits_of(3, 1), 8).speedup == pytest.approx(4 / 3)


# speeds, total, cap for all, caps of each, counts
CAPPED = [
    ((3, 2, 1, 1), 70, 0, (20, 0, 0, 0), (20, 26, 12, 12)),
    ((3, 2, 1, 1), 70, 0, (0, 0, 0, 5), (33, 22, 10, 5)),
    ((1, 1, 1), 9, 4, (2, 0, 9), (2, 4, 3)),
    ((1, 1), 10, 0, (5, 5), (5, 5)),
    ((5, 1), 3, 0, (1, 0), (1, 2)),
]


@pytest.mark.parametrize(("speeds", "total", "max_batch_size", "caps", "counts"), CAPPED)
def test_caps_of_each_worker(
    speeds: tuple[float, ...], total: int, max_batch_size: int, caps: tuple[int, ...], counts: tuple[int, ...]
) -> None:
    assert partition(max_batch_size=max_batch_size)(fits_of(*speeds), total, caps=caps).counts == counts


def test_a_cap_below_the_minimum_wins() -> None:
    assert partition(min_batch_size=4)(fits_of(1, 1, 1), 12, caps=(2, 0, 0)).counts == (2, 5, 5)
    decision = partition(min_batch_size=4)(fits_of(1, 1, 1), 8, caps=(2, 0, 0))
    assert decision.counts == (2, 3, 3)


def test_a_current_partition_above_a_cap_is_not_kept() -> None:
    decision = partition()(fits_of(1, 1), 20, current=(10, 10), caps=(9, 0))
    assert decision.counts == (9, 11)


def test_a_partition_reports_the_best_and_the_equal_time() -> None:
    decision = partition(dead_band_frac=0.5)(fits_of(3, 1), 40, current=(20, 20), caps=(28, 0))
    assert (decision.counts, decision.best_s, decision.equal_s) == ((20, 20), 12.0, 20.0)
    assert decision.speedup == pytest.approx(20 / 12)
    assert partition()(fits_of(3, 1), 0).speedup == 1.0
    assert partition()(fits_of(3, 1), 40, caps=(28, 0)).speedup == pytest.approx(20 / 12)


# total, caps of each, batch sizes of steps 0 and 1
WARMUP_CAPS = [
    ((16, 4), (2, 0, 0, 0), [(2, 4, 6, 4), (2, 6, 3, 5)]),
    ((16, 4), (4, 0, 0, 0), [(4, 3, 6, 3), (3, 5, 3, 5)]),
    ((16, 2), (8, 8), [(8, 8), (8, 8)]),
    ((5, 3), (1, 0, 0), [(1, 2, 2), (1, 2, 2)]),
    ((4, 3), (0, 0, 0), [(2, 1, 1), (1, 1, 2)]),
]


@pytest.mark.parametrize(("request_", "caps", "expected"), WARMUP_CAPS)
def test_warm_up_keeps_the_caps_of_each(
    request_: tuple[int, int], caps: tuple[int, ...], expected: list[tuple[int, ...]]
) -> None:
    assert [warmup_batch_sizes(*request_, step, caps=caps) for step in range(2)] == expected


def test_a_warm_up_that_no_cap_holds_is_refused() -> None:
    with pytest.raises(PlanError, match="cannot place 16 samples on 2 workers: their caps hold 7"):
        warmup_batch_sizes(16, 2, 0, caps=(3, 4))
