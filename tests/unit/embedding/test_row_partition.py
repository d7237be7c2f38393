"""Pieces of a line of rows: as long as what each server can do, and another cut only where it pays."""

from __future__ import annotations

import numpy as np
import pytest

from hpcps.embedding.partition import PartitionRows, RowLoadSample, RowPartition, first_cut
from hpcps.policy.config import RoutingConfig

EVEN = first_cut([1.0, 1.0])


def look(*busy_s: float, step_s: float = 0.1, num_stored: int = 1000) -> RowLoadSample:
    return RowLoadSample(step_s=step_s, busy_s=busy_s, num_rows=(500.0,) * len(busy_s), num_stored=num_stored)


@pytest.mark.parametrize(
    ("rates", "parts"),
    [([5.0], [1]), ([1.0, 1.2], [0.5, 0.5]), ([3.0, 1.0], [0.75, 0.25]), ([1e9, 1e9, 2e9], [0.25, 0.25, 0.5])],
)
def test_the_first_cut_follows_rates_that_differ(rates: list[float], parts: list[float]) -> None:
    assert first_cut(rates).parts == pytest.approx(parts, abs=1e-4)


@pytest.mark.parametrize("step", [1, 2, 256, 65536, 1_000_003])
def test_ids_of_any_pattern_are_spread_by_the_length_of_the_pieces(step: int) -> None:
    ids = np.arange(30_000, dtype=np.int64) * step
    counts = np.bincount(RowPartition([16384, 49152, 65536]).owners(ids), minlength=3) / ids.size
    assert counts == pytest.approx([0.25, 0.5, 0.25], abs=0.02)


def test_a_slow_server_gets_fewer_rows() -> None:
    found, why = PartitionRows(RoutingConfig()).decide(EVEN, [look(0.03, 0.01)] * 3)
    assert found is not None
    assert found.parts == pytest.approx([0.25, 0.75], abs=1e-4)
    assert why == "servers took 30.0 ms, 10.0 ms of a step for rows; from now on they have 25%, 75% of them"


@pytest.mark.parametrize(
    ("looks", "why"),
    [
        ([look(0.03, 0.01)] * 2, "too little is known"),
        ([look(0.03, 0.01), look(0.02, 0.02), look(0.03, 0.01)], "even enough"),
        ([look(0.011, 0.01)] * 3, "even enough"),
        ([look(0.03, 0.01, step_s=1.0)] * 3, "hold nobody up"),
        ([look(0.03, 0.01, num_stored=10**9)] * 3, "more than it would save"),
        ([RowLoadSample(step_s=0.1, busy_s=(0.0, 0.0), num_rows=(0.0, 0.0), num_stored=0)] * 3, "too little is known"),
    ],
)
def test_else_rows_stay_where_they_are(looks: list[RowLoadSample], why: str) -> None:
    found, told = PartitionRows(RoutingConfig()).decide(EVEN, looks)
    assert found is None
    assert why in told


def test_rows_stay_where_nothing_may_move() -> None:
    assert PartitionRows(RoutingConfig(move=False)).decide(EVEN, [look(0.03, 0.01)] * 3)[0] is None
