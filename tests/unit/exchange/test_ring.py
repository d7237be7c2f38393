"""Ring routes of pull responses: each member takes part once, and each host's link carries a shard once."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hpcps.exchange.ring import Ring

HOSTS = st.dictionaries(st.integers(0, 40), st.sampled_from("abcd"), min_size=1, max_size=12)


@pytest.mark.slow
@settings(deadline=None, max_examples=300, derandomize=True)
@given(hosts=HOSTS)
def test_every_member_is_reached_once_and_each_other_host_is_entered_once(hosts: dict[int, str]) -> None:
    members = sorted(hosts)
    ring = Ring(members, hosts)
    for root in members:
        reached, entered = [root], Counter[str]()
        for rank in reached:  # grows while it is read
            for other in ring.next_ranks(rank, root):
                entered[hosts[other]] += hosts[other] != hosts[rank]
                reached.append(other)
            assert len(reached) <= len(members), "somebody is reached twice"
        assert sorted(reached) == members
        assert +entered == Counter(set(hosts.values()) - {hosts[root]})


def test_two_hosts_by_hand() -> None:
    hosts = {1: "a", 2: "a", 3: "a", 4: "b", 5: "b"}
    ring = Ring([1, 2, 3, 4, 5], hosts)
    assert [ring.next_ranks(rank, 1) for rank in hosts] == [(4, 2, 3), (), (), (5,), ()]
    assert [ring.next_ranks(rank, 2) for rank in hosts] == [(), (5, 1, 3), (), (), (4,)]


def test_each_host_talks_to_the_next_alone() -> None:
    hosts = {rank: "abcd"[rank] for rank in range(4)}
    ring = Ring(range(4), hosts)
    for rank in hosts:
        others = {other for root in hosts for other in ring.next_ranks(rank, root)}
        assert others == {(rank + 1) % 4}
