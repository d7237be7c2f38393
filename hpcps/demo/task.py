"""The demo's task: a small convolutional network on 1,797 handwritten digits (credit and licence: NOTICE)."""

from __future__ import annotations

import gzip
import importlib.resources

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

__all__ = ["GLOBAL_BATCH", "accuracy", "load_digits", "make_model"]

GLOBAL_BATCH = 120
_NUM_TRAINING = 12 * GLOBAL_BATCH


def load_digits() -> tuple[TensorDataset, TensorDataset]:
    """The training set and the test set, the same on every rank."""
    packed = (importlib.resources.files("hpcps.demo") / "digits.csv.gz").read_bytes()
    rows = torch.from_numpy(np.loadtxt(gzip.decompress(packed).splitlines(), delimiter=",", dtype=np.float32))
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    train, test = (
        TensorDataset(part[:, :64].reshape(-1, 1, 8, 8) / 16, part[:, 64].long())
        for part in rows.tensor_split([_NUM_TRAINING])
    )
    return train, test


def make_model(device: str) -> tuple[nn.Module, torch.optim.Optimizer]:
    """The model with the same initial weights in every run, and its optimizer."""
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.Conv2d(16, 32, 3), nn.ReLU(), nn.Flatten(), nn.Linear(1152, 10)
    ).to(device)
    model(torch.zeros(1, 1, 8, 8, device=device)).sum().backward()  # torch's one-time set-up belongs in no timed run
    model.zero_grad()
    return model, torch.optim.Adam(model.parameters(), lr=5e-3)


def accuracy(model: nn.Module, dataset: TensorDataset, device: str) -> float:
    """The fraction of a dataset that the model classifies correctly."""
    images, labels = dataset.tensors
    with torch.no_grad():
        return float((model(images.to(device)).argmax(1).cpu() == labels).float().mean())
