"""Local batch sizes are optimal, within bounds, and independent of worker order."""

from __future__ import annotations

import itertools
import random
from functools import partial

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hpcps.errors import PlanError
from hpcps.policy.capacity import Lines
from hpcps.policy.partition import equal_batch_sizes, split_batch, varied_batch_sizes

Fit = tuple[float, float]
"""Fixed time, and time per sample."""
fixed = st.one_of(st.sampled_from([0.0, 1.0, 2.0]), st.floats(0, 10))
per = st.one_of(st.sampled_from([0.25, 0.5, 1.0]), st.floats(0.01, 10))
workers = st.tuples(fixed, per)


def split(fits, total, *, high=(), **options):
    lines = Lines(*np.transpose(fits), np.zeros(len(fits)))
    return split_batch(lines, total, high=high or [total] * len(fits), **options)


def warmup_batch_sizes(total, num_workers, step, caps=()):
    return varied_batch_sizes(total, caps or [total] * num_workers, step)


def finish_s(fits: list[Fit], counts: tuple[int, ...]) -> float:
    return max(
        fixed_s + unit_s * count if count else 0.0 for (fixed_s, unit_s), count in zip(fits, counts, strict=True)
    )


def brute_force_s(fits: list[Fit], total: int, *, low: list[int], high: list[int]) -> float:
    """Least greatest time over all ways to split."""
    ways = itertools.product(*(range(least, most + 1) for least, most in zip(low[:-1], high[:-1], strict=True)))
    splits = ((*way, total - sum(way)) for way in ways)
    return min(finish_s(fits, split) for split in splits if low[-1] <= split[-1] <= high[-1])


@settings(deadline=None, max_examples=300, derandomize=True)
@given(
    fits=st.lists(workers, min_size=1, max_size=4),
    total=st.integers(0, 12),
    min_batch_size=st.integers(0, 3),
    max_batch_size=st.sampled_from([0, 3, 5, 8]),
    own_caps=st.one_of(st.just([]), st.lists(st.integers(0, 8), min_size=4, max_size=4)),
)
def test_the_partition_equals_the_best_of_all_splits(
    fits: list[Fit], total: int, min_batch_size: int, max_batch_size: int, own_caps: list[int]
) -> None:
    decide = partial(split, least=min_batch_size)
    caps = own_caps[: len(fits)]
    high = [min(cap or total, max_batch_size or total) for cap in caps or [0] * len(fits)]
    if sum(high) < total:
        with pytest.raises(PlanError, match="cannot place"):
            decide(fits, total, high=high)
        return
    low = [min(min_batch_size, most) for most in high]
    if sum(low) > total:
        low = [min(total // len(fits), most) for most in high]
    partition = decide(fits, total, high=high)
    assert sum(partition.counts) == total
    assert all(least <= count <= most for least, count, most in zip(low, partition.counts, high, strict=True))
    assert partition.best_s == finish_s(fits, partition.counts) == brute_force_s(fits, total, low=low, high=high)


@settings(deadline=None, max_examples=200, derandomize=True)
@given(
    fits=st.lists(workers, min_size=1, max_size=40),
    total=st.integers(0, 5000),
    seed=st.integers(0, 1000),
    min_batch_size=st.integers(0, 4),
)
def test_the_partition_does_not_depend_on_the_order_of_workers(
    fits: list[Fit], total: int, seed: int, min_batch_size: int
) -> None:
    decide = partial(split, least=min_batch_size)
    order = list(range(len(fits)))
    random.Random(seed).shuffle(order)
    straight = decide(fits, total)
    mixed = decide([fits[index] for index in order], total)
    assert mixed.best_s == straight.best_s

    def by_fit(pairs: list[tuple[Fit, int]]) -> list[tuple[float, float, int]]:
        return sorted((*fit, count) for fit, count in pairs)

    assert by_fit([(fits[index], count) for index, count in zip(order, mixed.counts, strict=True)]) == by_fit(
        list(zip(fits, straight.counts, strict=True))
    )


@settings(deadline=None, max_examples=200, derandomize=True)
@given(
    kinds=st.lists(workers, min_size=1, max_size=3),
    copies=st.integers(2, 20),
    total=st.integers(0, 10_000),
)
def test_equal_workers_are_within_one(kinds: list[Fit], copies: int, total: int) -> None:
    counts = split(kinds * copies, total).counts
    for kind in range(len(kinds)):
        of_kind = counts[kind :: len(kinds)]
        assert max(of_kind) - min(of_kind) <= 1


@settings(deadline=None, max_examples=200, derandomize=True)
@given(fits=st.lists(workers, min_size=1, max_size=20), total=st.integers(1, 2000), seed=st.integers(0, 1000))
def test_the_dead_band_never_costs_more_than_it_says(fits: list[Fit], total: int, seed: int) -> None:
    rng = random.Random(seed)
    current = [0] * len(fits)
    for _ in range(total):
        current[rng.randrange(len(fits))] += 1
    best = split(fits, total, least=0)
    kept = split(fits, total, least=0, current=tuple(current), band_frac=0.1)
    assert kept.counts in (best.counts, tuple(current))
    assert best.best_s >= 0.9 * finish_s(fits, kept.counts) * (1 - 1e-12)


@settings(deadline=None, max_examples=200, derandomize=True)
@given(fits=st.lists(workers, min_size=1, max_size=20), per_worker=st.integers(1, 50))
def test_the_ideal_speed_up_is_at_least_one(fits: list[Fit], per_worker: int) -> None:
    assert split(fits, per_worker * len(fits)).speedup >= 1.0


@settings(deadline=None, max_examples=200, derandomize=True)
@given(num_workers=st.integers(1, 20), total=st.integers(0, 500), step=st.integers(0, 50))
def test_warm_up_sizes_add_up_and_leave_no_worker_out(num_workers: int, total: int, step: int) -> None:
    counts = warmup_batch_sizes(total, num_workers, step)
    assert len(counts) == num_workers
    assert sum(counts) == sum(equal_batch_sizes(total, num_workers)) == total
    assert min(counts) >= (1 if total >= num_workers else 0)


@settings(deadline=None, max_examples=100, derandomize=True)
@given(num_workers=st.integers(2, 20), per_worker=st.integers(2, 100), extra=st.integers(0, 19))
def test_warm_up_shows_every_worker_two_sizes(num_workers: int, per_worker: int, extra: int) -> None:
    total = per_worker * num_workers + extra % num_workers
    seen = [warmup_batch_sizes(total, num_workers, step) for step in range(6)]
    for worker in range(num_workers):
        sizes = {counts[worker] for counts in seen}
        assert max(sizes) - min(sizes) >= 0.2 * max(sizes)


@settings(deadline=None, max_examples=200, derandomize=True)
@given(
    caps=st.lists(st.integers(0, 30), min_size=1, max_size=12),
    total=st.integers(0, 200),
    step=st.integers(0, 50),
    max_batch_size=st.sampled_from([0, 20]),
)
def test_warm_up_sizes_keep_every_cap(caps: list[int], total: int, step: int, max_batch_size: int) -> None:
    high = [min(cap or total, max_batch_size or total) for cap in caps]
    if sum(high) < total:
        with pytest.raises(PlanError, match="cannot place"):
            warmup_batch_sizes(total, len(caps), step, caps=high)
        return
    counts = warmup_batch_sizes(total, len(caps), step, caps=high)
    assert sum(counts) == total
    assert all(0 <= count <= most for count, most in zip(counts, high, strict=True))
