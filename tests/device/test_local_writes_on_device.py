"""Local steps find a script's writes to parameters on a device, and merge its frozen weights."""

from __future__ import annotations

import pytest
import torch
from ranks import run_ranks
from test_tables_local_steps import device_of
from torch import nn

import hpcps.torch as ht
from hpcps.core.settings import nested_layer, resolve


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_write_to_one_element_is_an_assignment(dtype):
    def worker(job):
        model = nn.ParameterList([torch.zeros(600), torch.zeros(2)]).to(device_of(job), dtype)
        model[1].requires_grad_(False)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD([model[0]], lr=0.5), model, job)
        for step, x in enumerate(ht.DistributedLoader(torch.ones(48, 600), 4, job)):
            optimizer.zero_grad()
            (x.to(model[0]) * model[0]).sum(1).mean().backward()
            optimizer.step()
            if step == 6:
                model[0].data[300:301].fill_(7)
                model[1].data.fill_(0.25 + job.worker_index)
                optimizer.param_groups[0]["lr"] = 0.0
        job.finish()
        return model[0].cpu()[300].item(), model[1].cpu().tolist()

    settings = {"sync_mode": "hybrid", "local_steps": 3, "sync_group_size": 1, "heterogeneous": False}
    config = resolve([nested_layer("test", settings | {"merge": {"outer_lr": 0.7, "outer_momentum": 0.9}})]).config
    assert run_ranks(worker, num_workers=2, config=config).results == 2 * [(7, [0.75, 0.75])]
