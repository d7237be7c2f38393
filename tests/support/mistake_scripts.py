"""The model and data for the tests of mistakes in scripts."""

from __future__ import annotations

import torch
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.config import StalenessConfig
from hpcps.runtime.job import Job

NO_DECAY = StalenessConfig(decay="none")


def made(job: Job, *, lr: float = 0.1) -> tuple[torch.nn.Linear, ht.DistributedOptimizer]:
    model = torch.nn.Linear(1, 1, bias=False)
    with torch.no_grad():
        model.weight.zero_()
    return model, ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=lr), model, job)


def ones(num_samples: int) -> TensorDataset:
    return TensorDataset(torch.ones(num_samples, 1))
