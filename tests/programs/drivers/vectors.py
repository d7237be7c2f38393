"""Generated vectors in three classes, and a tiny classifier for them."""

import torch
from torch import nn
from torch.utils.data import TensorDataset


def make_dataset(num_samples=192):
    rng = torch.Generator().manual_seed(0)
    return TensorDataset(torch.randn(num_samples, 10, generator=rng), torch.randint(3, (num_samples,), generator=rng))


def make_classifier():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(10, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 3))
