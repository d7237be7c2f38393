"""What two hops are predicted to gain over an all-reduce."""

from __future__ import annotations

import pytest

from hpcps.policy.chunk_placement import HostRates
from hpcps.policy.paths import two_hop_speedup


def links(*gbit: float, sum_bytes_per_s: float = 4e9) -> list[HostRates]:
    return [HostRates(link_bytes_per_s=each * 1e9 / 8, sum_bytes_per_s=sum_bytes_per_s) for each in gbit]


@pytest.mark.parametrize(
    ("gbit", "node_sizes", "speedup"),
    [
        ((1, 1, 1, 1), (1, 1, 1, 1), 1.0),
        ((1, 1, 1), (1, 1), 1.0),  # each of two nodes sends one gradient, wherever it is summed
        ((1,) * 8, (1,) * 6, 1 + 2 / 6 - 4 / 36),  # BytePS's (n^2 + kn - 2k) / n^2
        ((4, 4, 4, 1), (1, 1, 1, 1), 1.5),  # the slow node aggregates nothing
        ((1, 1), (3, 3), 5 / 3),  # a node sends the sum of its workers
    ],
    ids=["equal", "pair", "servers", "slow link", "shared hosts"],
)
def test_the_gain_over_a_ring(gbit, node_sizes, speedup) -> None:
    assert two_hop_speedup(links(*gbit), node_sizes) == pytest.approx(speedup)


def test_on_fast_links_the_cpus_that_sum_are_the_limit() -> None:
    assert two_hop_speedup(links(*[200] * 8), (1,) * 6) < 1


@pytest.mark.parametrize(("gbit", "widening", "wins"), [(1, 1, True), (100, 1, False), (1, 2, False)])
def test_against_nccl_the_copies_to_the_host_count(gbit, widening, wins) -> None:
    assert (two_hop_speedup(links(*[gbit] * 8), (1,) * 4, widening=widening) > 1) == wins
