"""Run one script both in plain PyTorch and as a job, and compare the results."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from ranks import run_ranks, seeded
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpcps.torch as ht
from hpcps.core.config import CapacityConfig, CommConfig, RunConfig
from hpcps.runtime.job import Job

_DRAW = torch.Generator().manual_seed(0)
DATA = TensorDataset(torch.randint(40, (60,), generator=_DRAW), torch.randn(60, 2, generator=_DRAW).double())
PLACES = ["workers", "servers"]
Script = Callable[[Job | None], Any]


def make_model(**options: Any) -> nn.Sequential:
    with seeded(1):
        return nn.Sequential(nn.Embedding(40, 20, **options), nn.Linear(20, 20), nn.Linear(20, 2)).double()


def wrap(optimizer: torch.optim.Optimizer, model: nn.Module, job: Job | None, **options: Any) -> Any:
    return ht.DistributedOptimizer(optimizer, model, job, **options) if job else optimizer


def loader_of(job: Job | None, batch: int = 12) -> Any:
    return ht.DistributedLoader(DATA, batch, job, shuffle=False) if job else DataLoader(DATA, batch)


def batches(job: Job | None, epochs: int = 2) -> Any:
    loader = loader_of(job)
    return (batch for _ in (job.epochs(epochs) if job else range(epochs)) for batch in loader)


def weights(model: nn.Module) -> list[torch.Tensor]:
    return [param.detach().clone() for param in model.parameters()]


def train(job: Job | None, model: nn.Module, optimizer: Any, epochs: int = 2) -> list[torch.Tensor]:
    for x, y in batches(job, epochs):
        optimizer.zero_grad()
        ((model(x) - y).square() * (y[:, :1] < 0.5)).mean().backward()  # some rows get a gradient of 0
        optimizer.step()
    return weights(model)


def run(script: Script, **settings: Any) -> list[Any]:
    """Run on three workers with unequal local batches, and two servers whose shards would split the tensors."""
    config = RunConfig(
        heterogeneous=True,
        capacity=CapacityConfig(prior=(3.0, 2.0, 1.0)),
        comm=CommConfig(shard_bytes=1024),
        **settings,
    )
    return run_ranks(script, num_workers=3, num_servers=2, config=config, timeout_s=20).results


def check(script: Script, **settings: Any) -> None:
    torch.testing.assert_close(run(script, **settings), [script(None)] * 3, rtol=1e-6, atol=1e-8)
