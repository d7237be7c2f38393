"""A model with one embedding table, trained as a job and in plain PyTorch."""

from __future__ import annotations

import copy
from collections.abc import Callable

import torch
from ranks import seeded
from torch import nn

NUM_ROWS, DIM, BATCH = 40, 5, 12
IDS = torch.randint(NUM_ROWS, (50, 7), generator=torch.Generator().manual_seed(1))
WEIGHTS = torch.rand(IDS.shape, generator=torch.Generator().manual_seed(2))
TARGETS = torch.sin(IDS.sum(1).float())
with seeded(0):
    DENSE = nn.Sequential(nn.Linear(DIM, 8), nn.Tanh(), nn.Linear(8, 1))
CLOSE = {"rtol": 1e-6, "atol": 1e-6}
"""Of values of about 1. In another order of its batch, or in float64, torch differs from itself by up to 0.7 of it."""

Make = Callable[..., nn.Module]


class Net(nn.Module):
    """A table, and something dense above it."""

    def __init__(self, table: nn.Module, *, weighs: bool = False) -> None:
        super().__init__()
        self.table, self.weighs = table, weighs
        self.dense = copy.deepcopy(DENSE)

    def forward(self, ids: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
        found = self.table(ids, per_sample_weights=weights) if self.weighs else self.table(ids)
        return self.dense(found.sum(1) if found.dim() == 3 else found).squeeze(1)


def optimizer_of(kind: str, model: nn.Module) -> torch.optim.Optimizer:
    return getattr(torch.optim, kind)(model.parameters(), lr=0.1)
