"""Starting together: the first message waits for the last rank."""

from __future__ import annotations

import time

import pytest
from mpi4py import MPI
from mpi_ranks import Ranks

from hpcps.transport.world import _wait_for_all


@pytest.mark.mpi(min_size=2)
def test_ranks_wait_for_the_last_one_without_a_message(ranks: Ranks) -> None:
    time.sleep(0.2 if ranks.rank == 0 else 0.0)
    came_s = time.monotonic()
    _wait_for_all()
    times_s = ranks.gather((came_s, time.monotonic()))
    waited = min(left for _, left in times_s) >= max(came for came, _ in times_s)
    ranks.agree("" if waited == (MPI.get_vendor()[0] == "Open MPI") else f"came and left at {times_s}")
