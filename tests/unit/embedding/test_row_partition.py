"""Row partitions are proportional to server throughput, and change only when that pays off."""

from __future__ import annotations

import numpy as np
import pytest

from hpcps.core.config import RoutingConfig
from hpcps.embedding.partition import RowRouter, initial_partition, owners_of
from hpcps.embedding.protocol import RowResponse


def fractions_of(owners: np.ndarray) -> list[float]:
    return (np.bincount(owners) / owners.size).tolist()


def propose(*samples: tuple[float, ...], step_s: float = 0.1, num_stored: int = 500, migrate: bool = True):
    """The first proposal for servers that are busy for these seconds per step, if any."""
    rates = [1.0, 1.0]
    router = RowRouter(RoutingConfig(interval_steps=5, migrate=migrate), rates, initial_partition(rates), row_bytes=64)
    steps = np.repeat(samples, 6, axis=0)
    for step, totals in enumerate(steps.cumsum(axis=0), 1):
        router.responses = [
            RowResponse(number=0, busy_s=busy_s, num_rows=500 * step * bool(busy_s), num_stored=num_stored)
            for busy_s in totals
        ]
        assert router.stored_bytes == 2 * 64 * num_stored
        if found := router.end_step(step * step_s):
            return found
    return None


@pytest.mark.parametrize(
    ("rates", "fractions"),
    [([5.0], [1]), ([1.0, 1.2], [0.5, 0.5]), ([3.0, 1.0], [0.75, 0.25]), ([1e9, 1e9, 2e9], [0.25, 0.25, 0.5])],
)
def test_the_first_cut_follows_rates_that_differ(rates: list[float], fractions: list[float]) -> None:
    assert fractions_of(initial_partition(rates)) == fractions


@pytest.mark.parametrize("step", [1, 2, 256, 65536, 1_000_003])
def test_ids_of_any_pattern_are_spread_by_the_number_of_slots(step: int) -> None:
    ids = np.arange(30_000, dtype=np.int64) * step
    assert fractions_of(owners_of(ids, initial_partition([1, 2, 1]))) == pytest.approx([0.25, 0.5, 0.25], abs=0.02)


def test_a_slow_server_gets_fewer_rows() -> None:
    partition, why = propose(*[(0.03, 0.01)] * 2)
    assert fractions_of(partition) == [0.25, 0.75]
    assert partition[64:].all(), "the faster server keeps its slots"
    assert why.startswith("server 0 takes 30.0 ms of a step of 100.0 ms; moving 32 slots would save 50% of that")
    assert why.endswith("; the new split is 25%, 75%")


@pytest.mark.parametrize(
    ("samples", "options"),
    [
        ([(0.03, 0.01)], {}),
        ([(0.03, 0.01), (0.02, 0.02), (0.03, 0.01)], {}),
        ([(0.014, 0.01)] * 20, {}),
        ([(0.03, 0.01)] * 3, {"step_s": 1.0}),
        ([(0.03, 0.01)] * 3, {"num_stored": 10**9}),
        ([(0.03, 0.01)] * 3, {"migrate": False}),
        ([(0.0, 0.0)] * 3, {}),
    ],
)
def test_rows_stay_when_a_move_does_not_pay(samples: list[tuple[float, float]], options: dict) -> None:
    assert propose(*samples, **options) is None
