"""A job whose groups keep changing, with a loss that is linear in the weights, so all gradients add up."""

from __future__ import annotations

import torch
from ranks import run_ranks
from scripted_groups import cycle, follow

import hpcps.torch as ht
from hpcps.core.config import CommConfig, CompressionConfig, MergeConfig, PartitionConfig, RunConfig, StalenessConfig

LOCAL_BATCH = 3
POINTS = 1 + torch.randn(12 * 30, 4, generator=torch.Generator().manual_seed(1))


def run(monkeypatch, groupings, *, reduce="auto", codec="none", device="cpu", local_steps="off", num_servers=1):
    """Return the outcome and the expected weights. Each worker returns its weights and the plans that it has used."""
    num_workers = sum(map(len, groupings[0]))
    batch = LOCAL_BATCH * num_workers

    def worker(job):
        place = torch.device(device, job.worker_index) if device != "cpu" else device
        model = torch.nn.Linear(4, 250, bias=False, device=place)
        torch.nn.init.zeros_(model.weight)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.5), model, job)
        loader = ht.DistributedLoader(POINTS, batch, job)
        plans = []
        for _ in job.epochs(2):
            for x in loader:
                optimizer.zero_grad()
                model(x.to(place)).sum(1).mean().backward()
                optimizer.step()
                plans.append(job.loop.stepper.gradients.reducer._exchange.plan)
        return model.weight.detach().cpu()[0], plans

    config = RunConfig(
        sync_mode="hybrid",
        heterogeneous=True,
        sync_group_size=2,
        local_steps=str(local_steps),
        merge=MergeConfig(floor=0.0),  # the expected weights are a plain mean
        partition=PartitionConfig(min_batch_size=LOCAL_BATCH, max_batch_size=LOCAL_BATCH),
        staleness=StalenessConfig(decay="none"),
        compression=CompressionConfig(rules=(f"*={codec}",)),
        comm=CommConfig(shard_bytes=2048, reduce=reduce),
    )
    follow(monkeypatch, cycle(groupings), period=2 * (local_steps != "off"))
    hosts = {rank: rank for rank in range(num_servers + num_workers)}
    outcome = run_ranks(worker, num_workers=num_workers, num_servers=num_servers, config=config, hosts=hosts)
    return outcome, -POINTS.sum(0) / batch
