"""Changes are found in time, and noise is none: the real policy on many seeds."""

from __future__ import annotations

import math

import numpy as np
import numpy.typing as npt
import pytest

from hpcps.core.config import CapacityConfig
from hpcps.policy.change_point import DetectChange, LevelState

POLICY = DetectChange(CapacityConfig())
NUM_STEPS = 10_000
WARMUP = 20

Floats = npt.NDArray[np.float64]


def noise(kind: str, rng: np.random.Generator, size: int) -> Floats:
    """Ratios of measured to predicted seconds with a coefficient of variation of 0.1."""
    if kind == "lognormal":
        return np.exp(math.sqrt(math.log(1.01)) * rng.standard_normal(size))
    ratios = np.maximum(1 + 0.1 * rng.standard_normal(size), 0.05)
    if kind == "stalls":
        stalled = rng.random(size) < 0.01
        ratios[stalled] *= rng.uniform(3, 10, int(stalled.sum()))
    return ratios


def alarms(ratios: Floats) -> list[tuple[int, float]]:
    """Steps of alarms after the warm-up, counted from 1, and the level from then on."""
    values = ratios.tolist()
    memory = LevelState.of_fit(values[:WARMUP])
    found = []
    for step, value in enumerate(values[WARMUP:], start=1):
        decision = POLICY.decide(value, memory)
        memory = decision.state
        if decision.changed:
            found.append((step, math.exp(memory.level)))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gaussian", "lognormal", "stalls"])
def test_ten_thousand_steps_of_noise_are_no_change(kind: str) -> None:
    """The policy's constants say the odds: one in four hundred such runs with stalls, far less without."""
    found = {seed: alarms(noise(kind, np.random.default_rng((7, seed)), WARMUP + NUM_STEPS)) for seed in range(16)}
    assert {seed: steps for seed, steps in found.items() if steps} == {}


# ratio of the change; steps in which nearly all, and half of all runs must have found it
DELAYS = [(2.0, 6, 4), (0.5, 6, 4), (3.0, 5, 4), (1.3, 20, 10), (1 / 1.3, 20, 10)]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gaussian", "lognormal", "stalls"])
@pytest.mark.parametrize(("ratio", "nearly_all", "half"), DELAYS)
def test_a_change_is_found_within_twenty_steps(kind: str, ratio: float, nearly_all: int, half: int) -> None:
    delays, levels = [], []
    for seed in range(60):
        ratios = noise(kind, np.random.default_rng((11, seed)), 200)
        ratios[150:] *= ratio
        first = next(((step, level) for step, level in alarms(ratios) if step > 150 - WARMUP), (10_000, math.nan))
        delays.append(first[0] - (150 - WARMUP))
        levels.append(first[1])
    delays.sort()
    assert delays[len(delays) // 2] <= half
    assert delays[-4] <= nearly_all, "one in twenty may be later: two outliers the other way"
    assert np.nanmedian(levels) == pytest.approx(ratio, rel=0.1)
