"""The members tell noise from a change between their reductions, also if the gradient is on a device."""

from __future__ import annotations

import pytest
import torch
from ranks import run_ranks
from test_tables_local_steps import device_of
from torch import nn
from torch.nn.utils import clip_grad_norm_

import hpcps.torch as ht
from hpcps.core.config import RunConfig
from hpcps.errors import DataError


def train(dtype, *, all_clip):
    def worker(job):
        model = nn.ParameterList([torch.zeros(600), torch.zeros(2)]).to(device_of(job), dtype)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.5), model, job, loss="mean")
        for _ in range(2):
            for param in model:
                param.grad = torch.full_like(param, 1 + 2 * job.worker_index)
            if all_clip or job.is_first:
                clip_grad_norm_(model.parameters(), torch.inf)
            for param in model:
                param.grad.data.add_(1 + job.worker_index)
            if job.is_first:
                clip_grad_norm_(model.parameters(), torch.inf)
            optimizer.step()
        job.finish()
        return model[1].cpu().tolist()

    return run_ranks(worker, num_workers=2, config=RunConfig(optimizer_on="servers")).results


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_change_is_refused_only_if_it_hits_a_local_gradient(dtype):
    assert train(dtype, all_clip=True) == 2 * [[-3.0, -3.0]]
    with pytest.raises(DataError, match="clip on all workers"):
        train(dtype, all_clip=False)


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
