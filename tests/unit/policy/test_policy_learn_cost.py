"""Sample costs are recovered from timed steps despite different speeds, overheads, noise and stalls."""

from __future__ import annotations

import numpy as np
import pytest

from hpcps.policy.learn_cost import learn_weights

SPEEDS = (3.0, 2.0, 1.0, 1.0)
UNIFORM = (1.0, 0.0, 0.0)
Rows = np.ndarray
"""By worker and step: the sums of the features, and the seconds."""


def learn(made: Rows, current: tuple[float, ...] = UNIFORM) -> tuple[np.ndarray, float] | None:
    return learn_weights(made[..., :3].transpose(2, 0, 1), made[..., 3], current=np.array(current))


def rows(
    weights: tuple[float, ...],
    *,
    fixed: float = 0.0,
    noise: float = 0.02,
    stall_frac: float = 0.0,
    num_steps: int = 24,
    same_length: bool = False,
    seed: int = 1,
) -> Rows:
    """Steps of four workers with 12 or 20 samples, whose lengths are skewed; features are 1, length and its square."""
    rng = np.random.default_rng(seed)
    lengths = np.ones(4000) if same_length else rng.lognormal(0, 0.8, 4000)
    table = np.stack([np.ones(4000), lengths / lengths.mean(), lengths**2 / (lengths**2).mean()], axis=1)
    found = []
    for worker, speed in enumerate(SPEEDS):
        found.append([])
        for step in range(num_steps):
            sums = table[rng.integers(0, 4000, 12 if (worker + step) % 2 else 20)].sum(axis=0)
            seconds = (fixed + float(sums @ np.array(weights))) / speed * np.exp(noise * rng.normal())
            if rng.random() < stall_frac:
                seconds *= 6
            found[-1].append([*sums, seconds])
    return np.array(found)


# what steps cost: weights, fixed work, noise, stalls; how near the weights are found
FOUND = [
    ("by length", (0.0, 1.0, 0.0), 0.0, 0.02, 0.0, 0.06),
    ("by length and more", (0.3, 0.7, 0.0), 0.0, 0.02, 0.0, 0.06),
    ("by the square too", (0.0, 0.6, 0.4), 0.0, 0.02, 0.0, 0.06),
    ("beside what a step takes anyway", (0.0, 1.0, 0.0), 6.0, 0.02, 0.0, 0.1),
    ("with a stall in ten steps", (0.0, 1.0, 0.0), 0.0, 0.02, 0.1, 0.06),
    ("with noise", (0.2, 0.8, 0.0), 0.0, 0.08, 0.0, 0.2),
]


@pytest.mark.parametrize(("name", "weights", "fixed", "noise", "stalls", "within"), FOUND)
def test_weights_are_recovered(
    name: str, weights: tuple[float, ...], fixed: float, noise: float, stalls: float, within: float
) -> None:
    made = rows(weights, fixed=fixed, noise=noise, stall_frac=stalls)
    got, error_frac = learn(made)
    assert sum(got) == pytest.approx(1.0) and min(got) >= 0
    assert got == pytest.approx(weights, abs=within), name
    assert error_frac < 1.5 * max(noise, 0.02)


def test_the_order_of_steps_and_workers_does_not_matter() -> None:
    made = rows((0.2, 0.8, 0.0))
    assert learn(made)[0] == pytest.approx(learn(made[::-1, ::-1])[0], rel=1e-9, abs=1e-12)


def test_accurate_weights_are_kept() -> None:
    """The true weights stay, and so do near ones: others predict hardly better."""
    first, _ = learn(rows((0.0, 1.0, 0.0), seed=1))
    assert not any(learn(rows((0.0, 1.0, 0.0), seed=seed), first) for seed in range(2, 8))


def test_where_length_costs_nothing_all_samples_stay_alike() -> None:
    assert learn(rows((1.0, 0.0, 0.0))) is None


def test_another_cost_replaces_the_one_in_use() -> None:
    assert learn(rows((0.0, 0.0, 1.0)), (0.0, 1.0, 0.0))[0][2] == pytest.approx(1.0, abs=0.06)


def test_identical_features_give_no_weights() -> None:
    """Where all samples have one length, its weight cannot be told from the sample's own: no change, and no failure."""
    assert learn(rows((0.5, 0.5, 0.0), same_length=True)) is None


def test_times_that_do_not_depend_on_samples_give_no_weights() -> None:
    made = rows((0.0, 1.0, 0.0))
    made[..., 3] = 1.0
    assert learn(made) is None


def test_a_step_whose_samples_should_cost_nothing_is_no_division_by_zero() -> None:
    made = rows((0.0, 1.0, 0.0))
    made[0, 0, :3] = 4.0, 0.0, 0.0
    assert learn(made, (0.0, 1.0, 0.0)) is None
