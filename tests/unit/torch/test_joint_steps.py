"""Two optimizers that step on the same batch count as one step in events, counters and timings."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from clocks import Clock, simulate_time
from ranks import run_ranks, seeded
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.config import RunConfig
from hpcps.runtime.job import Job

NUM_BATCHES, BATCH = 150, 64
FIXED_S = 100.0
"""Simulated time of the second gradient at any size: nearly all of the step."""


def train(job: Job, *, is_joint: bool, clock: Clock) -> int:
    """One gradient for two models, or a gradient and a step for each in turn, as a GAN does. Returns the steps made."""
    with seeded(0):
        judge, maker = torch.nn.Linear(4, 1), torch.nn.Linear(4, 4)
    kinds = [(torch.optim.SGD(each.parameters(), lr=0.01), each) for each in (judge, maker)]
    optimizers = [ht.DistributedOptimizer(optimizer, model, job) for optimizer, model in kinds]
    data = TensorDataset(torch.ones(NUM_BATCHES * BATCH, 4))
    for _ in job.epochs(1):
        for (x,) in ht.DistributedLoader(data, BATCH, job):
            optimizers[0].zero_grad()
            if not is_joint:
                (judge(x) - judge(maker(x).detach())).mean().backward()
                optimizers[0].step()
            optimizers[1].zero_grad()
            clock.sleep(FIXED_S)
            judge(maker(x)).mean().backward()
            for optimizer in optimizers[0 if is_joint else 1 :]:
                optimizer.step()
    return job.num_steps


@pytest.mark.slow
@pytest.mark.parametrize("is_joint", [True, False])
def test_steps_of_two_optimizers_are_measured_as_one(monkeypatch: pytest.MonkeyPatch, is_joint: bool) -> None:
    config = RunConfig(heterogeneous=True, sync_mode="hybrid")
    clock = simulate_time(monkeypatch)
    outcome = run_ranks(partial(train, is_joint=is_joint, clock=clock), num_workers=2, config=config)
    assert outcome.results == [NUM_BATCHES] * 2
    for events in outcome.worker_events:
        steps = [fields for name, fields in events if name == "step"]
        assert [step["step"] for step in steps] == [*range(1, NUM_BATCHES + 1)]
        assert min(step["num_samples"] for step in steps) >= BATCH // 4, "equal workers, or nearly so"
        assert min(step["compute_s"] for step in steps) >= FIXED_S
        assert all(step["step_s"] >= step["wait_s"] for step in steps[1:])
    assert sum(step["num_samples"] for step in outcome.of_event("step")) == NUM_BATCHES * BATCH
