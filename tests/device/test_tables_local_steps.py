"""A model with tables on a device: local steps, and evaluation on all workers."""

from __future__ import annotations

import pytest
import torch
from ranks import run_ranks
from test_training import KIND
from torch import nn
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.settings import nested_layer, resolve
from hpcps.engine.device.devices import accelerator

IDS = torch.randint(50, (96, 3), generator=torch.Generator().manual_seed(1))


def device_of(job):
    return torch.device(KIND, job.worker_index % accelerator().device_count())  # autograd has one thread for each


@pytest.mark.slow
@pytest.mark.parametrize("is_dense", [True, False])
@pytest.mark.parametrize("group_size", [1, 2])
def test_rows_and_dense_parameters_count_every_step(group_size, is_dense):
    def worker(job):
        table = ht.ServerEmbedding(50, 1, std=0.0, seed=0)
        model = nn.ModuleList([table, nn.ParameterList([torch.zeros(3)] * is_dense)]).to(device_of(job))
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job)
        for ids in ht.DistributedLoader(IDS, 12, job, rows=lambda batch: {table: batch}):
            optimizer.zero_grad()
            (table(ids).sum((1, 2)) + sum(each.sum() for each in model[1])).mean().backward()
            optimizer.step()
        job.finish()
        assert not job.loop.stepper.site.on_servers
        assert len(job.loop.client.group.workers) == group_size
        return [table.rows(torch.arange(50)).cpu(), *(each.detach().cpu() for each in model[1])]

    settings = {"sync_mode": "hybrid", "local_steps": 3, "sync_group_size": group_size, "staleness": {"decay": "none"}}
    settings["capacity"] = {"prior": [2, 1], "rebalance": False, "warmup_steps": 1000}
    found = run_ranks(worker, num_workers=2, config=resolve([nested_layer("test", settings)]).config).results
    expected = [-IDS.flatten().bincount(minlength=50)[:, None] / 12, *[torch.full((3,), -8.0)] * is_dense]
    torch.testing.assert_close(found, 2 * [expected])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The ``compute`` method")
@pytest.mark.parametrize("size", [1, 96])
def test_gathered_values_and_metrics_stay_on_the_device(size):
    torchmetrics = pytest.importorskip("torchmetrics")

    def worker(job):
        job.device = str(device_of(job))
        metric = torchmetrics.MeanAbsoluteError().to(job.device)
        seen = []
        for (ids,) in ht.DistributedLoader(TensorDataset(IDS[:size]), 19, job, train=False):
            seen.append(ids.to(job.device))
            metric.update(seen[-1].float(), torch.zeros(ids.shape, device=job.device))
        whole, mean = job.gather(seen), metric.compute()
        assert whole.device == mean.device == device_of(job)
        assert sorted(whole.tolist()) == sorted(IDS[:size].tolist())
        assert mean.item() == pytest.approx(IDS[:size].float().mean().item())

    run_ranks(worker, num_workers=2)
