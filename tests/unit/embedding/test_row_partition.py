"""Row partitions are proportional to server throughput, and change only when that pays off."""

from __future__ import annotations

import numpy as np
import pytest

from hpcps.core.config import RoutingConfig
from hpcps.embedding.partition import PartitionRows, RowLoadSample, RowPartition, initial_partition

EVEN = initial_partition([1.0, 1.0])


def sample(*busy_s: float, step_s: float = 0.1, num_stored: int = 1000) -> RowLoadSample:
    return RowLoadSample(step_s=step_s, busy_s=busy_s, num_rows=(500.0,) * len(busy_s), num_stored=num_stored)


@pytest.mark.parametrize(
    ("rates", "fractions"),
    [([5.0], [1]), ([1.0, 1.2], [0.5, 0.5]), ([3.0, 1.0], [0.75, 0.25]), ([1e9, 1e9, 2e9], [0.25, 0.25, 0.5])],
)
def test_the_first_cut_follows_rates_that_differ(rates: list[float], fractions: list[float]) -> None:
    assert initial_partition(rates).fractions == pytest.approx(fractions, abs=1e-4)


@pytest.mark.parametrize("step", [1, 2, 256, 65536, 1_000_003])
def test_ids_of_any_pattern_are_spread_by_the_length_of_the_pieces(step: int) -> None:
    ids = np.arange(30_000, dtype=np.int64) * step
    counts = np.bincount(RowPartition([16384, 49152, 65536]).owners(ids), minlength=3) / ids.size
    assert counts == pytest.approx([0.25, 0.5, 0.25], abs=0.02)


def test_a_slow_server_gets_fewer_rows() -> None:
    found, why = PartitionRows(RoutingConfig()).decide(EVEN, [sample(0.03, 0.01)] * 3)
    assert found is not None
    assert found.fractions == pytest.approx([0.25, 0.75], abs=1e-4)
    assert why == "servers spent 30.0 ms, 10.0 ms per step on rows; the new split is 25%, 75%"


@pytest.mark.parametrize(
    ("samples", "why"),
    [
        ([sample(0.03, 0.01)] * 2, "too few load samples"),
        ([sample(0.03, 0.01), sample(0.02, 0.02), sample(0.03, 0.01)], "balanced enough"),
        ([sample(0.011, 0.01)] * 3, "balanced enough"),
        ([sample(0.03, 0.01, step_s=1.0)] * 3, "no bottleneck"),
        ([sample(0.03, 0.01, num_stored=10**9)] * 3, "more than it would save"),
        ([RowLoadSample(step_s=0.1, busy_s=(0.0, 0.0), num_rows=(0.0, 0.0), num_stored=0)] * 3, "too few load samples"),
    ],
)
def test_rows_stay_when_a_move_does_not_pay(samples: list[RowLoadSample], why: str) -> None:
    found, reason = PartitionRows(RoutingConfig()).decide(EVEN, samples)
    assert found is None
    assert why in reason


def test_rows_stay_when_migration_is_off() -> None:
    assert PartitionRows(RoutingConfig(migrate=False)).decide(EVEN, [sample(0.03, 0.01)] * 3)[0] is None
