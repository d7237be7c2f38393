"""Polling of MPI requests."""

from __future__ import annotations

import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from mpi4py import MPI
from mpi_ranks import Ranks

from hpcps.transport import requests as module


def wait_for(path: Path) -> None:
    """Wait without an MPI call, which would receive."""
    while not path.exists():
        time.sleep(0.001)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("num_tests_before", [0, 1])
def test_a_poll_that_reports_nothing_has_received_nothing(
    ranks: Ranks, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, num_tests_before: int
) -> None:
    """A message arrives during a poll. Once MPI has read it from the socket, no wakeup announces it any more."""
    folder = Path(ranks.comm.bcast(str(tmp_path)))
    received, statuses, tests = np.zeros(1), [], []

    def test_some(*arguments: object) -> list[int] | None:
        if len(tests) == num_tests_before:
            (folder / "polling").touch()
            wait_for(folder / "sent")
        tests.append(MPI.Request.Testsome(*arguments))
        return tests[-1]

    is_silent = False
    if ranks.rank == 0:
        wait_for(folder / "polling")
        ranks.comm.Send(np.ones(1), 1)
        (folder / "sent").touch()
    elif ranks.rank == 1:
        spied = SimpleNamespace(**vars(MPI) | {"Request": SimpleNamespace(Testsome=test_some)})
        monkeypatch.setattr(module, "MPI", spied)
        requests = module.Requests()
        requests.add(ranks.comm.Irecv(received, 0), statuses.append)
        is_silent = not requests.poll() and received.any()
        while not statuses:
            requests.poll()
    ranks.agree("a poll has received a message without reporting it" * bool(is_silent))
