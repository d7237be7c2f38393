"""The host survey: every pair of hosts is measured, and clock offsets on one machine are near zero."""

from __future__ import annotations

import itertools
from dataclasses import replace
from types import SimpleNamespace

import pytest
from mpi_ranks import Ranks, free_world

from hpcps.comm.channel import Channel
from hpcps.comm.link_probes import LinkProbes
from hpcps.comm.start import HostSurvey, _rounds, survey_hosts
from hpcps.core.cluster import HostLink
from hpcps.exchange.planner import Topology
from hpcps.transport.probe import carrier
from hpcps.transport.world import open_world
from hpcps.worker.link_survey import LinkSurvey


@pytest.mark.slow
@pytest.mark.mpi(min_size=1)
@pytest.mark.parametrize("ranks_a_host", [1, 2])
def test_each_pair_of_hosts_is_measured(ranks: Ranks, ranks_a_host: int) -> None:
    world = open_world(versions="test")
    hosts = [f"host-{rank // ranks_a_host}" for rank in range(world.size)]
    facts = [replace(each, host=host) for each, host in zip(world.ranks, hosts, strict=True)]
    found = ranks.gather(survey_hosts(replace(world, ranks=tuple(facts))))
    free_world(world)

    def check() -> None:
        names = sorted(set(hosts))
        pairs = {frozenset((hosts[rank], other)) for rank, each in enumerate(found) for other in each.rates}
        assert pairs == {frozenset((first, other)) for first in names for other in names if first < other}
        assert all(rate > 0 for each in found for rate in each.rates.values())
        assert all(abs(each.clock_ahead_s) < 0.5 for each in found)
        assert all(each == HostSurvey() for rank, each in enumerate(found) if rank % ranks_a_host)

    ranks.check(check)


@pytest.mark.slow
@pytest.mark.mpi(min_size=3)
def test_a_job_measures_its_links_once(ranks: Ranks, monkeypatch: pytest.MonkeyPatch) -> None:
    roles = ranks.roles(1)

    def body(channel: Channel) -> tuple[HostLink, ...]:
        monkeypatch.setattr(LinkProbes, "survey", None)
        links = LinkSurvey(channel, SimpleNamespace(wait=None), report=print)
        hosts = [channel.transport.host_of(rank) for rank in roles.workers]
        found = links.rates(Topology(nodes=tuple((rank,) for rank in roles.workers), servers=()), reports=False)
        assert [each.link_bytes_per_s for each in found] == [channel.rates[host].link_bytes_per_s for host in hosts]
        return channel.links

    first, *others = ranks.gather(ranks.play("auto", 1, body, hosts=ranks.size))
    assert all(each == first for each in others)
    assert [link.bytes_per_s > 0 for link in first] == [False] + [True] * len(others)


@pytest.mark.mpi(min_size=1)
def test_the_interface_of_a_link_is_one_with_an_address() -> None:
    routes = "Iface\tDestination\neth9\t00000000\nbond0.7\t0002000A\n"
    assert carrier({"eth0": 1010, "bond0": 1005, "bond0.7": 1000, "eth9": 3}, 250, routes) == "bond0.7"
    assert carrier({"ib0": 1000, "eth9": 3}, 250, routes) == "ib0"
    assert carrier({"eth9": 3}, 250, routes) == ""


@pytest.mark.mpi(min_size=1)
@pytest.mark.parametrize("num_hosts", [2, 6, 7, 32])
def test_all_hosts_meet_and_send_and_none_has_two_partners_at_once(num_hosts: int) -> None:
    ranks = range(0, 2 * num_hosts, 2)
    rounds = [[(sender, receiver) for receiver, (sender,) in each.items()] for each in _rounds(ranks)]
    pairs = [pair for each in rounds for pair in each]
    assert {tuple(sorted(pair)) for pair in pairs} == set(itertools.combinations(ranks, 2))
    assert {sender for sender, _ in pairs} == {receiver for _, receiver in pairs} == set(ranks)
    assert all(len(set(itertools.chain(*each))) == 2 * len(each) for each in rounds)
