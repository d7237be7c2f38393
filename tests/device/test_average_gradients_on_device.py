"""``average_gradients`` with a gradient on a device."""

from __future__ import annotations

import pytest
import torch
from ranks import run_ranks
from test_tables_local_steps import device_of
from torch import nn

import hpcps.torch as ht
from hpcps.core.config import RunConfig


@pytest.mark.slow
@pytest.mark.parametrize("place", ["workers", "servers"])
def test_a_clamp_after_average_gradients_acts_on_the_average(place):
    def worker(job):
        model = nn.ParameterList([torch.zeros(2)]).to(device_of(job))
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.5), model, job, loss="mean")
        for _ in range(2):
            model[0].grad = torch.full_like(model[0], [3.0, -5.0][job.worker_index])
            optimizer.average_gradients()
            model[0].grad.data.clamp_(-2, 2)
            optimizer.step()
        job.finish()
        return model[0].cpu().tolist()

    assert run_ranks(worker, num_workers=2, config=RunConfig(optimizer_on=place)).results == 2 * [[1.0, 1.0]]
