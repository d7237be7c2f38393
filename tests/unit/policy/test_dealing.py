"""The cost model of a worker, and the deal of a step's micro-batches."""

from __future__ import annotations

import itertools

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpcps.policy.dealing import CostFit, deal, predict


def features(*lengths):
    return np.array([[1.0, length, length**2] for length in lengths])


def dealt(speeds, lengths, *, max_counts=None):
    seconds = np.outer(1 / np.array(speeds), np.ravel(lengths))
    owners = np.repeat(np.arange(len(speeds)), len(lengths[0]))
    runners = deal(seconds, owners, max_counts=np.array(max_counts or [len(owners)] * len(speeds)))
    loads = [seconds[worker, runners == worker].sum() for worker in range(len(speeds))]
    return runners, owners, loads


def test_counts_follow_the_speeds_and_only_the_surplus_moves():
    runners, owners, _ = dealt([3, 2, 1, 1], [[1] * 7] * 4)
    assert np.bincount(runners).tolist() == [12, 8, 4, 4]
    assert (runners != owners).sum() == 6


def test_equal_workers_exchange_a_long_batch_for_a_short_one():
    assert dealt([1, 1], [[10, 10], [7, 7]])[2] == [17, 17]


def test_a_gain_within_the_error_moves_nothing():
    runners, owners, _ = dealt([1, 1], [[50, 51], [49, 50]])
    assert (runners == owners).all()


def test_a_cap_and_the_last_batch_bound_the_counts():
    assert np.bincount(dealt([100, 1], [[1] * 4] * 2)[0]).tolist() == [7, 1]
    assert np.bincount(dealt([100, 1], [[1] * 4] * 2, max_counts=[5, 8])[0]).tolist() == [5, 3]


def test_a_batch_never_goes_where_it_cannot_run():
    seconds = np.array([[1.0, 1.0, np.inf, 1.0, np.inf], [9.0] * 5])
    assert deal(seconds, np.array([0, 0, 1, 1, 1]), max_counts=np.array([5, 5])).tolist() == [0, 0, 1, 0, 1]


@pytest.mark.slow
@given(st.lists(st.integers(1, 12), min_size=2, max_size=4), st.integers(1, 3))
def test_no_other_deal_of_equal_batches_is_clearly_shorter(speeds, count):
    total = count * len(speeds)
    deals = (each for each in itertools.product(range(1, total), repeat=len(speeds)) if sum(each) == total)
    best = min(max(np.array(each) / speeds) for each in deals)
    assert max(dealt(speeds, [[1] * count] * len(speeds))[2]) <= 1.021 * best


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(1, 9), st.tuples(*[st.integers(1, 500)] * 3)), min_size=2, max_size=5))
def test_a_deal_never_lengthens_the_step_or_idles_a_worker(workers):
    speeds, lengths = zip(*workers, strict=True)
    runners, _, loads = dealt(speeds, lengths)
    assert set(runners) == set(range(len(speeds)))
    assert max(loads) <= max(sum(each) / speed for speed, each in workers) * (1 + 1e-9)


@pytest.mark.parametrize("truth", [(0, 1e-3, 0), (0.05, 1e-3, 0), (0.05, 0, 0), (0.01, 1e-3, 1e-5)])
def test_the_fit_finds_the_form_of_the_cost(truth):
    fit = CostFit()
    seen = features(10, 40, 90, 160, 250, 300, 20, 70)
    fit.add_step(seen, seen @ truth)
    assert predict(fit.coefficients[None], features(500))[0] == pytest.approx(features(500) @ truth)


def test_equal_batches_give_a_cost_in_proportion_to_the_size():
    fit = CostFit()
    fit.add_step(features(*[100] * 8), np.array([0.1, 0.11, 0.09, 0.1] * 2))
    assert predict(fit.coefficients[None], features(200))[0] == pytest.approx(0.2)


def test_the_fit_follows_a_change_but_not_one_stall():
    fit = CostFit()
    seen = features(*[100] * 4)
    for seconds in [[0.1] * 4] * 10 + [[0.1, 60.0, 0.1, 0.1], []]:
        fit.add_step(seen[: len(seconds)], np.array(seconds))
    assert seen[0] @ fit.coefficients < 0.115
    for _ in range(12):
        fit.add_step(seen, np.full(4, 0.4))
    assert seen[0] @ fit.coefficients == pytest.approx(0.4, rel=0.1)
