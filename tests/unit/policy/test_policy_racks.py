"""Racks are detected from bandwidths, and the reduction is placed in racks or sections."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from hpcps.policy.chunk_placement import HostRates, Volume, place_chunks
from hpcps.policy.racks import Rack, RackPlacement, find_racks, place_in_racks


def found(links: Sequence[float], racks: dict[tuple[int, ...], float], *, flow: float = 1e9) -> tuple[list[Rack], int]:
    """What is found in a network with a limit for each flow, and how many measurements that took."""
    asked = []

    def measure(receiver: int, senders: Sequence[int]) -> float:
        asked.append(receiver)
        crossed = [
            rate for rack, rate in racks.items() if any((each in rack) != (receiver in rack) for each in senders)
        ]
        return min(links[receiver], sum(min(flow, links[each]) for each in senders), *crossed)

    return find_racks(links, measure), len(asked)


@pytest.mark.parametrize(
    ("links", "racks", "expected"),
    [
        ([100] * 7, {(3, 4, 5): 10}, [(0, 1, 2, 6), (3, 4, 5)]),
        ([100] * 6, {(1, 3, 5): 10}, [(0, 2, 4), (1, 3, 5)]),
        ([100] * 6, {(2, 3): 10, (4, 5): 20}, [(0, 1), (2, 3), (4, 5)]),
        ([400, 100, 100, 100, 100], {(3, 4): 10}, [(0, 1, 2), (3, 4)]),
        ([100] * 6, {}, []),
        ([100, 100, 100, 10, 10], {}, []),
        ([100] * 6, {(3, 4, 5): 80}, []),
    ],
    ids=["two", "interleaved", "three", "a fast server", "flat", "slow links of their own", "a fast uplink"],
)
def test_racks_are_found(links: list[float], racks: dict[tuple[int, ...], float], expected: list[Any]) -> None:
    got, _ = found(links, racks)
    assert [rack.hosts for rack in got] == expected
    assert all(rack.uplink_bytes_per_s == racks.get(rack.hosts, max(racks.values())) for rack in got)


def test_a_limit_for_each_flow_is_no_rack_and_costs_few_measurements() -> None:
    racks, num_measured = found([100.0] * 50, {}, flow=20)
    assert racks == []
    assert num_measured < 3 * 50


def test_each_rack_sums_first_and_one_gradient_crosses_each_way() -> None:
    hosts = [HostRates(link_bytes_per_s=100, rack=rack, uplink_bytes_per_s=10) for rack in (0, 0, 1, 1, 1, 0)]
    placement = place_in_racks(hosts, Volume(raw_bytes=50, push_bytes=(50,) * 5, response_bytes=50))
    assert isinstance(placement, RackPlacement)
    assert placement.racks == ((0, 1, 5), (2, 3, 4))
    assert placement.seconds == pytest.approx(50 / 10)


def test_servers_behind_an_uplink_add_no_more_than_it_carries() -> None:
    volume = Volume(raw_bytes=50, push_bytes=(50,) * 4, response_bytes=50)
    hosts = [HostRates(link_bytes_per_s=100, rack=rack, uplink_bytes_per_s=10) for rack in (0, 0, 0, 0, 1, 1)]
    assert place_in_racks(hosts, volume) == place_chunks(
        [HostRates(link_bytes_per_s=r) for r in [100] * 4 + [5] * 2], volume
    )


def test_racks_among_many_hosts_take_few_measurements() -> None:
    expected = [tuple(range(600)), tuple(range(600, 777)), tuple(range(777, 1000))]
    racks, num_measured = found([100.0] * 1000, {expected[1]: 10, expected[2]: 20})
    assert [rack.hosts for rack in racks] == expected
    assert num_measured < 100


@pytest.mark.parametrize("num_nodes", [33, 1000, 4000])
def test_many_hosts_reduce_in_sections_of_bounded_size(num_nodes: int) -> None:
    volume = Volume(raw_bytes=50, push_bytes=(50,) * num_nodes, response_bytes=50)
    placement = place_in_racks([HostRates(link_bytes_per_s=100)] * (num_nodes + 2), volume)
    assert isinstance(placement, RackPlacement)
    assert sorted(host for rack in placement.racks for host in rack) == list(range(num_nodes + 2))
    assert max(len(placement.racks), *map(len, placement.racks)) <= max(32, num_nodes**0.5) + 2
    assert placement.seconds <= 2 * 50 / 100, "no longer than a ring"
