"""Tests on a GPU where there is one, else on the mock device.

They need a process of their own: torch takes that accelerator for this machine's from now on.

Each of its streams is late, so that a wait that is missing gives stale values.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

os.environ.setdefault("STANDIN_DELAY_US", "300")
# not in pytest's pythonpath: in other tests, transformers would take kernels.py for the package of that name
sys.path.insert(0, str(Path(__file__).parent))

import collectives
import kernels
import pytest
import standin
import torch
from clocks import simulate_time
from host_clock import HostClock

import hpcps.engine.device.encoder

if not torch.cuda.is_available():
    if shutil.which("g++"):
        standin.load()
        hpcps.engine.device.encoder.find_module = kernels.StandinModule
    else:
        collect_ignore_glob = ["test_*.py"]


@pytest.fixture
def mock_device() -> None:
    """For tests of what only the mock device does: it counts, and is late."""
    if torch.cuda.is_available():
        pytest.skip("only the mock device counts, and is late")


@pytest.fixture(autouse=torch.cuda.is_available() and torch.cuda.device_count() < 3)
def shared_device(monkeypatch: pytest.MonkeyPatch) -> None:
    """For workers on one device: autograd has one thread for it, in which they would wait for each other forever."""
    run_backward = torch.autograd._engine_run_backward

    def in_this_thread(*arguments: object, **options: object) -> object:
        with torch.autograd.set_multithreading_enabled(False):
            return run_backward(*arguments, **options)

    monkeypatch.setattr(torch.autograd, "_engine_run_backward", in_this_thread)


@pytest.fixture
def late(mock_device: None) -> Iterator[None]:
    """For tests that a missing wait is seen: a stream runs a task only when somebody waits for it or polls it."""
    torch.ops.standin.set_lazy(True)
    yield
    torch.ops.standin.set_lazy(False)
    for index in range(torch.accelerator.device_count()):
        torch.accelerator.synchronize(index)


@pytest.fixture
def simulated(mock_device: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """For tests of measured times: workers and their devices read the simulated clock of the mock device."""
    simulate_time(monkeypatch, HostClock())
    torch.ops.standin.set_simulated(True)
    yield
    torch.ops.standin.set_simulated(False)


@pytest.fixture
def nccl(mock_device: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """For tests of members that sum on their devices."""
    monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL", collectives.ProcessGroupNCCL, raising=False)
    yield
    assert not collectives.end_processes(), "a job left NCCL communicators open"


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """A wait for the device blocks in C++, where the default timeout, a signal, cannot interrupt it."""
    for item in items:
        if Path(__file__).parent in item.path.parents and item.get_closest_marker("timeout") is None:
            item.add_marker(pytest.mark.timeout(method="thread"))


def pytest_report_header() -> str:
    kinds = {True: "a GPU", False: "the mock device" if shutil.which("g++") else "nothing: there is no g++"}
    return f"devices: {kinds[torch.cuda.is_available()]}"
