"""Learned weights are non-negative, sum to 1, are close to the true costs, and do not depend on the time unit."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hpcps.policy.learn_cost import learn_weights, non_negative_fit


def rows(weights: list[float], speeds: list[float], *, fixed: float, noise: float, seed: int) -> np.ndarray:
    rng = np.random.default_rng(seed)
    lengths = rng.lognormal(0, 0.8, 3000)
    table = np.stack([np.ones(3000), lengths / lengths.mean(), lengths**2 / (lengths**2).mean()], axis=1)
    found = []
    for worker, speed in enumerate(speeds):
        chosen = [rng.integers(0, 3000, 6 + 6 * ((worker + step) % 2)) for step in range(24)]
        sums = [table[numbers].sum(axis=0) for numbers in chosen]
        times = [(fixed + float(each @ np.array(weights))) / speed * np.exp(noise * rng.normal()) for each in sums]
        found.append(np.column_stack([sums, times]))
    return np.transpose(found, (2, 0, 1))


@pytest.mark.slow
@settings(deadline=None, max_examples=60, derandomize=True)
@given(
    parts=st.lists(st.sampled_from([0.0, 1.0, 2.0, 5.0]), min_size=3, max_size=3).filter(lambda w: sum(w) > 0),
    speeds=st.lists(st.floats(0.1, 10), min_size=2, max_size=5),
    fixed=st.sampled_from([0.0, 2.0]),
    noise=st.sampled_from([0.0, 0.05]),
    seed=st.integers(0, 100),
)
def test_weights(parts: list[float], speeds: list[float], fixed: float, noise: float, seed: int) -> None:
    truth = [part / sum(parts) for part in parts]
    made = rows(truth, speeds, fixed=fixed, noise=noise, seed=seed)
    got, again = (learn_weights(made[:3], unit * made[3], current=np.eye(3)[0]) for unit in (1, 1000))
    if got is None:
        assert again is None and (noise or truth[0] > 0.9)
        return
    assert min(got[0]) >= 0 and abs(sum(got[0]) - 1) < 1e-9
    assert noise or np.allclose(got[0], truth, atol=0.02)
    assert np.allclose(again[0], got[0], atol=1e-6)


@settings(deadline=None, max_examples=150, derandomize=True)
@given(seed=st.integers(0, 10_000), num_columns=st.integers(1, 5), same=st.booleans())
def test_the_fit_is_the_least_squares_of_its_columns_and_exact_where_it_can_be(
    seed: int, num_columns: int, same: bool
) -> None:
    rng = np.random.default_rng(seed)
    matrix, target = rng.normal(size=(12, num_columns)), rng.normal(size=12)
    if same:
        matrix[:, -1] = matrix[:, 0]
    found = non_negative_fit(matrix, target)
    assert found.min() >= 0
    assert np.allclose(matrix[:, found > 0].T @ (matrix @ found - target), 0)
    exact = matrix @ (rng.random(num_columns) * rng.integers(0, 2, num_columns))
    assert np.allclose(matrix @ non_negative_fit(matrix, exact), exact)
