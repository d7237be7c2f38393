"""The members compare the gradient of a second optimizer in every step, also if one of them computes on the CPU."""

from __future__ import annotations

import copy

import pytest
import torch
from ranks import run_ranks
from test_training import KIND, MODEL, POINTS

import hpcps.torch as ht
from hpcps.errors import DataError

pytestmark = pytest.mark.slow


def train(job, *, dtype, overwrites_in=None):
    place = torch.device("cpu") if job.is_first else torch.device(KIND, 0)
    model = copy.deepcopy(MODEL).to(place, dtype)
    parts = model[:2], model[2:]
    first, second = (ht.DistributedOptimizer(torch.optim.SGD(each.parameters(), lr=0.1), each, job) for each in parts)
    for number, batch in enumerate(POINTS.split(10)):
        model.zero_grad()
        model(batch[job.worker_index :: 2].to(place, dtype)).square().mean().backward()
        first.step()
        if number == overwrites_in:
            model[2].weight.grad.data.fill_(job.worker_index)
        second.step()
    job.finish()
    return [param.detach().cpu() for param in model.parameters()]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_groups_gradient_passes(dtype):
    on_cpu, on_device = run_ranks(lambda job: train(job, dtype=dtype), num_workers=2).results
    torch.testing.assert_close(on_device, on_cpu)
    assert not torch.equal(on_cpu[-1], MODEL[-1].bias.to(dtype))


@pytest.mark.parametrize("number", [2, 6])
def test_a_workers_own_gradient_is_refused(number):
    with pytest.raises(DataError, match="each worker's own gradient"):
        run_ranks(lambda job: train(job, dtype=torch.float32, overwrites_in=number), num_workers=2)
