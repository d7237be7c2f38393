"""Measures the clock offsets of hosts and the bandwidth between each pair of them.

One rank per host takes part while the others sleep. Each host has one partner per round, so that many links are
measured in parallel and no two share an interface.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
from mpi4py import MPI

from hpcps.transport.network import measure_pairs
from hpcps.transport.tags import Tag
from hpcps.transport.world import World

__all__ = ["HostSurvey", "survey_hosts"]

_FEW_HOSTS = 6
"""Up to this many hosts are measured one pair at a time, because they may share a physical machine."""
_MAX_ROUNDS = 32
"""A round takes about 0.15 s. Larger jobs skip some pairs."""
_NUM_PINGS = 8
_SLEEP_S = 0.002


@dataclass(slots=True, kw_only=True)
class HostSurvey:
    """The measurements of a host's first rank; other ranks get the defaults.

    Args:
        clock_ahead_s: clock offset relative to the first host.
        interface: the interface that carried the probes; empty if none did.
        rates: bytes per second to each other host, by name.
    """

    clock_ahead_s: float = 0.0
    interface: str = ""
    rates: dict[str, float] = field(default_factory=dict)


def survey_hosts(world: World) -> HostSurvey:
    """Compare clocks and measure links. Collective: all ranks."""
    hosts = world.host_leaders
    leads = world.rank in hosts.values()
    leaders = world.control.Split(0 if leads else MPI.UNDEFINED)
    found = HostSurvey()
    if leads and len(hosts) > 1:
        found.clock_ahead_s = _compare_clocks(leaders)
        for pairs in _rounds(list(hosts.values())):
            for receiver, interface, link in measure_pairs(world, pairs):
                found.interface = interface
                found.rates[world.ranks[receiver].host] = link.bytes_per_s
            _wait_for_all(leaders)
    _wait_for_all(world.control)
    return found


def _rounds(ranks: Sequence[int]) -> list[list[tuple[int, int]]]:
    """Return the senders and receivers of each round. In as many rounds as there are hosts, every two meet once."""
    if len(ranks) <= _FEW_HOSTS:
        return [[pair] for pair in itertools.permutations(ranks, 2)]
    rounds = []
    for turn in range(min(len(ranks), _MAX_ROUNDS)):
        pairs = [(rank, ranks[(turn - index) % len(ranks)]) for index, rank in enumerate(ranks)]
        rounds.append([(a, b) for a, b in pairs if a != b and (a < b) == (turn % 2 == 0)])
    return rounds


def _compare_clocks(leaders: MPI.Comm) -> float:
    """Return how many seconds this host's clock is ahead of the first host's, from the fastest round trip."""
    clock = np.zeros(1)
    fastest_s = math.inf
    ahead_s = 0.0
    for other in range(1, leaders.size):
        for _ in range(_NUM_PINGS):
            if leaders.rank == 0:
                leaders.Recv([clock, MPI.DOUBLE], source=other, tag=Tag.PROBE)
                clock[0] = time.time()
                leaders.Send([clock, MPI.DOUBLE], dest=other, tag=Tag.PROBE)
            elif leaders.rank == other:
                sent_s = time.time()
                began_s = time.monotonic()
                leaders.Sendrecv([np.zeros(1), MPI.DOUBLE], 0, Tag.PROBE, [clock, MPI.DOUBLE], 0, Tag.PROBE)
                took_s = time.monotonic() - began_s
                if took_s < fastest_s:
                    fastest_s = took_s
                    ahead_s = sent_s + took_s / 2 - float(clock[0])
    return ahead_s


def _wait_for_all(comm: MPI.Comm) -> None:
    """Run a barrier that sleeps instead of spinning."""
    end = comm.Ibarrier()
    while not end.Test():
        time.sleep(_SLEEP_S)
