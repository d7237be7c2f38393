"""Train a small model as a sync job, and in one process on the global batches."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np
import torch
from ranks import seeded
from torch import nn

import hpcps.torch as ht
from hpcps.core.config import CapacityConfig, CommConfig, RunConfig
from hpcps.runtime.job import Job

NUM_SAMPLES, BATCH, EPOCHS = 391, 16, 2
"""24 full batches and a tail of 7, twice: 50 steps."""
PRIORS = {1: (1.0,), 2: (3.0, 1.0), 4: (3.0, 2.0, 1.0, 1.0)}
UNEVEN = {
    count: RunConfig(
        heterogeneous=True,
        seed=5,
        capacity=CapacityConfig(prior=prior, warmup_steps=1000),
        comm=CommConfig(shard_bytes=1024),
    )
    for count, prior in PRIORS.items()
}
"""Local batch sizes for 16 samples, from the prior: 16; 12 and 4; 7, 5, 2 and 2. Shards of 1 KiB cover all servers."""

"""torch has one random state for all threads."""

Optimizers = Callable[[nn.Module], torch.optim.Optimizer]
Loss = Callable[[nn.Module, torch.Tensor, torch.Tensor], torch.Tensor]


def dataset(dtype: torch.dtype = torch.float32, num_samples: int = NUM_SAMPLES) -> torch.utils.data.TensorDataset:
    generator = torch.Generator().manual_seed(3)
    x = torch.randn(num_samples, 8, generator=generator, dtype=torch.float64)
    y = torch.sin(x.sum(1, keepdim=True)) + 0.1 * torch.randn(num_samples, 4, generator=generator, dtype=torch.float64)
    return torch.utils.data.TensorDataset(x.to(dtype), y.to(dtype))


def mlp(dtype: torch.dtype = torch.float32) -> nn.Module:
    generator = torch.Generator().manual_seed(7)
    model = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 4)).to(dtype)
    for param in model.parameters():
        param.data = 0.3 * torch.randn(param.shape, generator=generator, dtype=torch.float64).to(dtype)
    return model


def square(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    return ((model(x) - y) ** 2).mean()


def pooled(
    data: torch.utils.data.TensorDataset, *, seed: int = 5, epochs: int = EPOCHS, batch: int = BATCH
) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """The global batches of a sync job, from the permutation of each epoch."""
    for epoch in range(epochs):
        order = np.random.Generator(np.random.PCG64(np.random.SeedSequence((seed, 0, epoch)))).permutation(len(data))
        for start in range(0, len(data), batch):
            chosen = torch.from_numpy(order[start : start + batch])
            yield tuple(tensor[chosen] for tensor in data.tensors)


def alone(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    data: torch.utils.data.TensorDataset,
    *,
    loss: Loss = square,
    after_step: Callable[[], None] = lambda: None,
    before_step: Callable[[], object] = lambda: None,
    **batches: int,
) -> list[torch.Tensor]:
    """Plain torch on the pooled batches; returns the parameters."""
    for x, y in pooled(data, **batches):
        optimizer.zero_grad()
        loss(model, x, y).backward()
        before_step()
        optimizer.step()
        after_step()
    return snapshot(model)


def snapshot(model: nn.Module) -> list[torch.Tensor]:
    return [param.detach().clone() for param in model.parameters()]


def difference(left: list[torch.Tensor], right: list[torch.Tensor]) -> float:
    return max((float((a - b).abs().max()) for a, b in zip(left, right, strict=True) if a.numel()), default=0.0)


def trained(
    make_model: Callable[[], nn.Module],
    make_optimizer: Optimizers,
    data: torch.utils.data.TensorDataset,
    *,
    loss: Loss = square,
    epochs: int = EPOCHS,
    batch: int = BATCH,
    max_grad_norm: float | None = None,
    num_workers: int = 0,
    after_model: Callable[[nn.Module, Job], None] = lambda model, job: None,
) -> Callable[[Job], list[torch.Tensor]]:
    """A worker function: ordinary training; returns the parameters."""

    def worker(job: Job) -> list[torch.Tensor]:
        model = make_model()
        optimizer = ht.DistributedOptimizer(make_optimizer(model), model, job, max_grad_norm=max_grad_norm)
        loader = ht.DistributedLoader(data, batch, job, num_workers=num_workers)
        for _ in job.epochs(epochs):
            for x, y in loader:
                optimizer.zero_grad()
                loss(model, x, y).backward()
                optimizer.step()
        after_model(model, job)
        return snapshot(model)

    return worker


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)


def adam(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.Adam(model.parameters(), lr=1e-3)


def alike(kind: Callable[[], nn.Module]) -> Callable[[], nn.Module]:
    def make() -> nn.Module:
        with seeded(11):
            return kind()

    return make
