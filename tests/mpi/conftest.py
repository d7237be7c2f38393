"""Set-up of the tests that run as ranks of one mpirun: MPI as hpcps starts it, a header, and the ``ranks`` fixture.

A test that hangs ends itself: pytest prints all stacks, and a little later pytest-timeout ends the rank and so the job.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator

import pytest

import hpcps
from hpcps.launch.environment import has_fabric, mpi_defaults
from hpcps.runtime import failures
from hpcps.runtime.process import PROCESS
from hpcps.transport.world import show_all_ranks

os.environ.update(mpi_defaults(os.environ, has_fabric=has_fabric(), ranks_exceed_cores=True))
from mpi4py import MPI
from mpi_ranks import Ranks


def pytest_report_header() -> str:
    name, version = MPI.get_vendor()
    return (
        f"mpi: {name} {'.'.join(map(str, version))}, rank {MPI.COMM_WORLD.rank} of {MPI.COMM_WORLD.size} on"
        f" {socket.gethostname()}, thread level {MPI.Query_thread()} (multiple is {MPI.THREAD_MULTIPLE})"
    )


@pytest.fixture(autouse=True)
def servers_stay(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The tests keep servers' processes alive by catching their exit, so there can be another job."""
    start = hpcps._start

    def start_again(settings: dict[str, object]) -> object:
        PROCESS.servers_exited = False
        return start(settings)

    monkeypatch.setattr(hpcps, "_start", start_again)
    yield
    show_all_ranks()


@pytest.fixture(autouse=True)
def aborts_are_explained(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """An abort ends pytest before it can print what it has captured, the traceback included."""
    abort = failures._abort
    capture = request.config.pluginmanager.getplugin("capturemanager")

    def explain_and_abort(*args: object) -> None:
        captured = capture.read_global_capture()
        with capture.global_and_fixture_disabled():
            print(captured.out, captured.err, flush=True)
        abort(*args)

    monkeypatch.setattr(failures, "_abort", explain_and_abort)


@pytest.fixture
def ranks(request: pytest.FixtureRequest) -> Iterator[Ranks]:
    """All ranks, joined by a communicator of this test; they begin and end it together."""
    comm = MPI.COMM_WORLD.Dup()
    yield Ranks(comm, request.config.pluginmanager.getplugin("capturemanager").global_and_fixture_disabled)
    comm.Free()
