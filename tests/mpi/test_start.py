"""Start-up: no MPI message is sent before the last rank has initialized."""

from __future__ import annotations

import time

import pytest
from mpi4py import MPI
from mpi_ranks import Ranks

from hpcps.transport.world import _wait_for_all


@pytest.mark.mpi(min_size=2)
def test_ranks_wait_for_the_last_one_without_a_message(ranks: Ranks) -> None:
    waits = MPI.get_vendor()[0] == "Open MPI"
    if ranks.rank == 0 and waits:
        time.sleep(0.2)  # lets a missing wait show; the test passes with any delay
    elif ranks.rank == 0:
        ranks.comm.Barrier()  # until the others have left
    arrived_s = time.monotonic()
    _wait_for_all()
    left_s = time.monotonic()
    if ranks.rank != 0 and not waits:
        ranks.comm.Barrier()
    times_s = ranks.gather((arrived_s, left_s))
    waited = min(left for _, left in times_s) >= max(arrived for arrived, _ in times_s)
    ranks.agree("" if waited == waits else f"came and left at {times_s}")
