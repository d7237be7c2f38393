"""Measures the clock offsets of hosts and the bandwidth between each pair of them.

One rank per host takes part while the others sleep. Each host has one partner per round, so that many links are
measured in parallel and no two share an interface.
"""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field

import numpy as np
from mpi4py import MPI

from hpcps.transport.network import receive_probe, send_probe
from hpcps.transport.tags import Tag
from hpcps.transport.world import World

__all__ = ["HostSurvey", "partner", "survey_hosts"]

_MIN_S, _MAX_S = 1.0, 5.0
"""Bounds of the measuring time. Small jobs repeat the rounds; large jobs skip some pairs."""
_FEW_HOSTS = 8
"""Up to this many hosts are measured one pair at a time, because they may share a physical machine."""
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
        _measure(world, leaders, hosts, found)
    _wait_for_all(world.control)
    return found


def partner(index: int, turn: int, number: int) -> int | None:
    """Return a host's partner in round ``turn``. In ``number`` consecutive rounds it meets every other host once."""
    other = (turn - index) % number
    return None if other == index else other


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


def _measure(world: World, leaders: MPI.Comm, hosts: dict[str, int], found: HostSurvey) -> None:
    """Measure each link by its fastest probe; slower ones were delayed by CPU scheduling."""
    names = list(hosts)
    began_s = time.monotonic()
    turn = 0
    one_by_one = len(names) <= _FEW_HOSTS
    is_over = np.zeros(1, np.int8)
    while not is_over[0]:
        other = partner(leaders.rank, turn, len(names))
        for first in range(len(names) if one_by_one else 1):
            if other is not None and (not one_by_one or first == min(leaders.rank, other)):
                sends = (leaders.rank < other) == ((leaders.rank + other + turn // len(names)) % 2 == 0)
                _measure_link(world, hosts[names[other]], names[other], found, sends=sends)
            _wait_for_all(leaders)
        turn += 1
        spent_s = time.monotonic() - began_s
        is_over[0] = spent_s > _MAX_S or (spent_s > _MIN_S and turn >= len(names))
        leaders.Bcast([is_over, MPI.INT8_T], root=0)


def _measure_link(world: World, rank: int, name: str, found: HostSurvey, *, sends: bool) -> None:
    if sends:
        found.interface, link = send_probe(world, rank)
        found.rates[name] = max(link.bytes_per_s, found.rates.get(name, 0.0))
    else:
        receive_probe(world, rank)


def _wait_for_all(comm: MPI.Comm) -> None:
    """Run a barrier that sleeps instead of spinning."""
    end = comm.Ibarrier()
    while not end.Test():
        time.sleep(_SLEEP_S)
