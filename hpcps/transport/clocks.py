"""Measures the clock offsets of hosts. One rank per host takes part while the others sleep."""

from __future__ import annotations

import math
import time

import numpy as np
from mpi4py import MPI

from hpcps.transport.tags import Tag
from hpcps.transport.world import World

__all__ = ["clock_ahead_s"]

_NUM_PINGS = 8
_SLEEP_S = 0.002


def clock_ahead_s(world: World) -> float:
    """Return the offset from the first host's clock on a host's first rank, and else 0. Collective: all ranks."""
    leads = world.rank in world.host_leaders.values()
    leaders = world.control.Split(0 if leads else MPI.UNDEFINED)
    ahead_s = _compare_clocks(leaders) if leads else 0.0
    end = world.control.Ibarrier()
    while not end.Test():
        time.sleep(_SLEEP_S)
    return ahead_s


def _compare_clocks(leaders: MPI.Comm) -> float:
    """Return how many seconds this host's clock is ahead of the first host's, from the fastest round trip."""
    clock = np.zeros(1)
    fastest_s = math.inf
    ahead_s = 0.0
    for other in range(1, leaders.size):
        for _ in range(_NUM_PINGS):
            if leaders.rank == 0:
                leaders.Recv([clock, MPI.DOUBLE], source=other, tag=Tag.CLOCK)
                clock[0] = time.time()
                leaders.Send([clock, MPI.DOUBLE], dest=other, tag=Tag.CLOCK)
            elif leaders.rank == other:
                sent_s = time.time()
                began_s = time.monotonic()
                leaders.Sendrecv([np.zeros(1), MPI.DOUBLE], 0, Tag.CLOCK, [clock, MPI.DOUBLE], 0, Tag.CLOCK)
                took_s = time.monotonic() - began_s
                if took_s < fastest_s:
                    fastest_s = took_s
                    ahead_s = sent_s + took_s / 2 - float(clock[0])
    return ahead_s
