"""Training scripts for the tests of checkpoints."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import torch
from ranks import seeded
from torch import nn
from torch.utils.data import Dataset

import hpcps.torch as ht
from hpcps.checkpoint import replicas as copies
from hpcps.core.config import CheckpointConfig, CommConfig, RunConfig
from hpcps.runtime.job import Job

NUM_SAMPLES, BATCH = 130, 12


class Points(Dataset[tuple[torch.Tensor, torch.Tensor, int]]):
    """Points with noise of their own at every read, and their numbers."""

    def __init__(self, noise: float) -> None:
        self.noise = noise
        self.points = torch.randn(NUM_SAMPLES, 8, generator=torch.Generator().manual_seed(5))

    def __len__(self) -> int:
        return NUM_SAMPLES

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor, int]:
        return self.points[index] + self.noise * torch.randn(8), self.points[index].sum(), index


class Died(Exception):
    """A worker is gone."""


def follow(model: nn.Module, inputs: tuple[torch.Tensor]) -> None:
    """A buffer that is a new tensor after each batch: the moving mean of what the model sees."""
    model.center = 0.9 * model.center + 0.1 * inputs[0].mean(0)  # type: ignore[operator]


def train(job: Job, *, noise: float = 0.0, habit: str = "") -> dict[str, Any]:
    torch.manual_seed(3)
    inner = [nn.BatchNorm1d(40), nn.Dropout(noise)] if noise else []
    model = nn.Sequential(nn.Linear(8, 40), *inner, nn.Tanh(), nn.Linear(40, 1))
    numbers = torch.Generator().manual_seed(3)  # of its own: workers are threads here, and share torch's
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.3, generator=numbers)
    if noise:
        model.register_buffer("center", torch.zeros(8))
        model.register_forward_pre_hook(follow)
    optimizer = ht.DistributedOptimizer(torch.optim.Adam(model.parameters(), lr=0.01), model, job)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 33)
    loader = ht.DistributedLoader(Points(noise), BATCH, job, pin_memory=habit == "pins")
    resumed = job.checkpoint(schedule=schedule)
    if habit == "looks":
        next(iter(loader))
    seen = []
    for epoch in job.epochs(3):
        for x, y, index in loader:
            optimizer.zero_grad()
            (model(x).squeeze(1) - y).square().mean().backward()
            optimizer.step()
            schedule.step()
            if habit == "dies" and len(seen) > NUM_SAMPLES // 2:
                while len(list(copies._MEMORY.glob("*/*/*/index.json"))) < len(job.loop.roles.servers):
                    time.sleep(0.01)
                raise Died
            if job.loop.batch.assignment.count:
                seen += [(epoch, int(each)) for each in index]
    return {
        "state": model.state_dict(),
        "memory": optimizer.state_dict()["state"],
        "seen": seen,
        "resumed": resumed,
        "rate": optimizer.param_groups[0]["lr"],
    }


def config_of(folder: Path, *, every: str = "4", keep: int = 100, **changes: Any) -> RunConfig:
    checkpoint = CheckpointConfig(dir=str(folder), every=every, keep=keep)
    return RunConfig(checkpoint=checkpoint, comm=CommConfig(shard_bytes=1024), **changes)


def steps(job: Job, loader: ht.DistributedLoader, optimizer: ht.DistributedOptimizer, model: nn.Module) -> int:
    seen = 0
    for x, y, _ in loader:
        optimizer.zero_grad()
        (model(x).squeeze(1) - y).square().mean().backward()
        optimizer.step()
        seen += job.loop.batch.assignment.count
    return seen


def made(job: Job) -> tuple[ht.DistributedLoader, ht.DistributedOptimizer, nn.Module]:
    with seeded(3):
        model = nn.Linear(8, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
    return ht.DistributedLoader(Points(0.0), BATCH, job), optimizer, model
