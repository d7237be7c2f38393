"""Two optimizers step with the group's gradient, also if one member computes on the CPU."""

from __future__ import annotations

import copy

import pytest
import torch
from ranks import run_ranks
from test_training import KIND, MODEL, POINTS

import hpcps.torch as ht

pytestmark = pytest.mark.slow


def train(job, *, dtype):
    place = torch.device("cpu") if job.is_first else torch.device(KIND, 0)
    model = copy.deepcopy(MODEL).to(place, dtype)
    parts = model[:2], model[2:]
    first, second = (ht.DistributedOptimizer(torch.optim.SGD(each.parameters(), lr=0.1), each, job) for each in parts)
    for batch in POINTS.split(10):
        model.zero_grad()
        model(batch[job.worker_index :: 2].to(place, dtype)).square().mean().backward()
        first.step()
        second.step()
    job.finish()
    return [param.detach().cpu() for param in model.parameters()]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_groups_gradient_passes(dtype):
    on_cpu, on_device = run_ranks(lambda job: train(job, dtype=dtype), num_workers=2).results
    torch.testing.assert_close(on_device, on_cpu)
    assert not torch.equal(on_cpu[-1], MODEL[-1].bias.to(dtype))
