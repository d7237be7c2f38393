"""The model and data for the tests of common script patterns."""

from __future__ import annotations

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

from hpcps.core.config import CommConfig, RunConfig

BATCH, EPOCHS = 12, 2
CONFIG = RunConfig(comm=CommConfig(shard_bytes=1024))


def data(num_samples: int = 96) -> TensorDataset:
    inputs = torch.randn(num_samples, 8, generator=torch.Generator().manual_seed(3))
    return TensorDataset(inputs, torch.sin(inputs.sum(1, keepdim=True)))


class Net(nn.Module):
    """A layer that is used three times, under reentrant checkpointing if wished."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.shared, self.last = nn.Linear(8, 40), nn.Linear(40, 40), nn.Linear(40, 1)
        generator = torch.Generator().manual_seed(7)
        with torch.no_grad():
            for param in self.parameters():
                param.copy_(0.2 * torch.randn(param.shape, generator=generator))

    def forward(self, x: torch.Tensor, *, again: bool = False) -> torch.Tensor:
        x = self.first(x)
        for _ in range(3):
            x = checkpoint(self._repeat, x, use_reentrant=True) if again else self._repeat(x)
        return self.last(x)

    def _repeat(self, x: torch.Tensor) -> torch.Tensor:
        return torch.tanh(self.shared(x))


def loss(model: nn.Module, x: torch.Tensor, y: torch.Tensor, **how: bool) -> torch.Tensor:
    return ((model(x, **how) - y) ** 2).mean()
