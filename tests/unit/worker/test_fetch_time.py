"""Time spent waiting for other ranks during a batch does not count as compute time."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import torch
from clocks import simulate_time
from ranks import run_ranks
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.runtime.job import Job
from hpcps.worker.control_client import ControlClient

WITHHELD_S = 100.0
"""Simulated."""


def train(job: Job, *, num_loader_workers: int) -> None:
    model = torch.nn.Linear(2, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
    data = TensorDataset(torch.ones(40, 2))
    for _ in job.epochs(1):
        for (x,) in ht.DistributedLoader(data, 4, job, num_workers=num_loader_workers):
            optimizer.zero_grad()
            model(x).sum().backward()
            optimizer.step()


@pytest.mark.parametrize("num_loader_workers", [0, 1])
def test_a_withheld_plan_makes_no_worker_slow(monkeypatch: pytest.MonkeyPatch, num_loader_workers: int) -> None:
    wait, clock = ControlClient.wait, simulate_time(monkeypatch)

    def late(self: ControlClient, what: str, **options: Any) -> None:
        clock.sleep(WITHHELD_S * what.startswith("batch"))
        wait(self, what, **options)

    monkeypatch.setattr(ControlClient, "wait", late)
    steps = run_ranks(partial(train, num_loader_workers=num_loader_workers), num_workers=1).of_event("step")
    assert len(steps) == 10
    assert max(step["compute_s"] for step in steps[3:]) < WITHHELD_S / 2


@pytest.mark.usefixtures("on_servers")
def test_a_push_that_leaves_late_makes_no_worker_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """With several groups a worker may begin the next batch before a busy server took its last push."""
    waited, clock = ControlClient.wait, simulate_time(monkeypatch)

    def late(self: ControlClient, what: str, *args: Any, **options: Any) -> Any:
        if what == "the last push to release its buffers":
            clock.sleep(WITHHELD_S)
        return waited(self, what, *args, **options)

    monkeypatch.setattr(ControlClient, "wait", late)
    steps = run_ranks(partial(train, num_loader_workers=0), num_workers=1).of_event("step")
    assert max(step["compute_s"] for step in steps[3:]) < WITHHELD_S / 2
    assert min(step["wait_s"] for step in steps[3:]) >= WITHHELD_S
