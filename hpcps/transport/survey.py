"""What hosts can find out only together: how their clocks differ, and how quick the links between them are.

One rank a host takes part while the others sleep. In a round each host has one partner, so that many links are measured
side by side and none shares an interface.
"""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field

import numpy as np
from mpi4py import MPI

from hpcps.transport.network import PROBE_BYTES, receive_probe, send_probe
from hpcps.transport.tags import Tag
from hpcps.transport.world import World

__all__ = ["HostSurvey", "partner", "survey_hosts"]

_LEAST_S, _MOST_S = 1.0, 5.0
"""Of measuring: few hosts repeat it, of many some pairs are left out."""
_FEW_HOSTS = 8
"""They are measured pair by pair, for they may share a machine."""
_NUM_QUESTIONS = 8
_SLEEP_S = 0.002


@dataclass(slots=True, kw_only=True)
class HostSurvey:
    """What the first rank of a host learned; other ranks learn nothing.

    Args:
        clock_ahead_s: of the first host's.
        interface: that carried what was sent; empty: none did.
        rates: bytes a second to other hosts, by name.
    """

    clock_ahead_s: float = 0.0
    interface: str = ""
    rates: dict[str, float] = field(default_factory=dict)


def survey_hosts(world: World) -> HostSurvey:
    """Compare clocks and measure links. Collective: all ranks."""
    hosts: dict[str, int] = {}
    for rank, facts in enumerate(world.ranks):
        hosts.setdefault(facts.host, rank)
    leads = world.rank in hosts.values()
    leaders = world.control.Split(0 if leads else MPI.UNDEFINED)
    found = HostSurvey()
    if leads and len(hosts) > 1:
        found.clock_ahead_s = _compare_clocks(leaders)
        _measure(world, leaders, hosts, found)
    _wait_for_all(world.control)
    return found


def partner(index: int, turn: int, number: int) -> int | None:
    """Whom a host measures with in a round; in ``number`` rounds, one after the other, it meets all others once."""
    other = (turn - index) % number
    return None if other == index else other


def _compare_clocks(leaders: MPI.Comm) -> float:
    """Seconds that this host's clock is ahead of the first one's: the answer that came soonest is the best."""
    clock = np.zeros(1)
    soonest_s, ahead_s = math.inf, 0.0
    for other in range(1, leaders.size):
        for _ in range(_NUM_QUESTIONS):
            if leaders.rank == 0:
                leaders.Recv([clock, MPI.DOUBLE], source=other, tag=Tag.PROBE)
                clock[0] = time.time()
                leaders.Send([clock, MPI.DOUBLE], dest=other, tag=Tag.PROBE)
            elif leaders.rank == other:
                asked_s, began_s = time.time(), time.monotonic()
                leaders.Sendrecv([clock, MPI.DOUBLE], 0, Tag.PROBE, [clock, MPI.DOUBLE], 0, Tag.PROBE)
                took_s = time.monotonic() - began_s
                if took_s < soonest_s:
                    soonest_s, ahead_s = took_s, asked_s + took_s / 2 - float(clock[0])
    return ahead_s


def _measure(world: World, leaders: MPI.Comm, hosts: dict[str, int], found: HostSurvey) -> None:
    """The quickest piece tells the link's rate: others were late because a rank had no processor."""
    names, began_s, turn = list(hosts), time.monotonic(), 0
    one_by_one = len(names) <= _FEW_HOSTS
    is_over = np.zeros(1, np.int8)
    while not is_over[0]:
        other = partner(leaders.rank, turn, len(names))
        for first in range(len(names) if one_by_one else 1):
            if other is not None and (not one_by_one or first == min(leaders.rank, other)):
                sends = (leaders.rank < other) == ((leaders.rank + other + turn // len(names)) % 2 == 0)
                _try_link(world, hosts[names[other]], names[other], found, sends=sends)
            _wait_for_all(leaders)
        turn += 1
        spent_s = time.monotonic() - began_s
        is_over[0] = spent_s > _MOST_S or (spent_s > _LEAST_S and turn >= len(names))
        leaders.Bcast([is_over, MPI.INT8_T], root=0)


def _try_link(world: World, rank: int, name: str, found: HostSurvey, *, sends: bool) -> None:
    if sends:
        found.interface, seconds = send_probe(world, rank)
        found.rates[name] = max(PROBE_BYTES / min(seconds), found.rates.get(name, 0.0))
    else:
        receive_probe(world, rank)


def _wait_for_all(comm: MPI.Comm) -> None:
    """A barrier that leaves the processor to others."""
    end = comm.Ibarrier()
    while not end.Test():
        time.sleep(_SLEEP_S)
