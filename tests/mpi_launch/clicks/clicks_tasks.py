"""The data and the models of two recommenders, in plain PyTorch. The plain and the converted script share them.

Data, in ``$HPCPS_DATA/ctr``: Adult (Becker and Kohavi, 1996; CC BY 4.0), and MovieLens latest-small (Harper and
Konstan, 2015; GroupLens's usage licence).
"""

from __future__ import annotations

import csv
import gzip
import os
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

DIM = 16
HISTORY = 20
"""Films in a user's sequence."""


class DLRM(nn.Module):
    """A table per field, a network for the numbers, and another over the dot products of all their vectors."""

    def __init__(self, sizes: list[int], num_numbers: int) -> None:
        super().__init__()
        self.tables = nn.ModuleList(nn.EmbeddingBag(size, DIM, mode="sum", sparse=True) for size in sizes)
        self.bottom = _network(num_numbers, 32, DIM)
        self.top = _network(DIM + len(sizes) * (len(sizes) + 1) // 2, 64, 1)
        for table in self.tables:
            nn.init.normal_(table.weight, std=0.05)

    def forward(self, ids: torch.Tensor, numbers: torch.Tensor) -> torch.Tensor:
        dense = self.bottom(numbers)
        vectors = torch.stack([dense, *(table(ids[:, at, None]) for at, table in enumerate(self.tables))], 1)
        first, second = torch.triu_indices(vectors.shape[1], vectors.shape[1], 1)
        return self.top(torch.cat([dense, (vectors @ vectors.mT)[:, first, second]], 1)).squeeze(1)


class DIN(nn.Module):
    """A candidate film attends to the films that the user liked before. Both come from one table; id 0 pads."""

    def __init__(self, num_users: int, num_films: int) -> None:
        super().__init__()
        users = nn.Embedding(num_users, DIM, sparse=True)
        films = nn.Embedding(num_films, DIM, padding_idx=0, sparse=True)
        self.tables = nn.ModuleList([users, films])
        self.attention = _network(4 * DIM, 32, 1)
        self.top = _network(4 * DIM, 64, 1)
        for table in self.tables:
            nn.init.normal_(table.weight, std=0.05)

    def forward(self, user: torch.Tensor, film: torch.Tensor, history: torch.Tensor) -> torch.Tensor:
        users, films = self.tables
        candidate = films(film)
        keys = films(history)
        query = candidate[:, None].expand_as(keys)
        scores = self.attention(torch.cat([query, keys, query - keys, query * keys], 2))
        is_real = history[:, :, None] > 0
        interest = (scores.masked_fill(~is_real, -1e4).softmax(1) * is_real * keys).sum(1)
        return self.top(torch.cat([users(user), candidate, interest, candidate * interest], 1)).squeeze(1)


def load(task: str) -> tuple[nn.Module, TensorDataset, TensorDataset]:
    """Return a new model, its shuffled training samples, and its test samples. A sample ends with its label."""
    model, columns, is_test = {"dlrm": _adult, "din": _movielens}[task]()
    order = torch.randperm(int((~is_test).sum()))
    train = TensorDataset(*(each[~is_test][order] for each in columns))
    return model, train, TensorDataset(*(each[is_test] for each in columns))


def _adult() -> tuple[nn.Module, list[torch.Tensor], torch.Tensor]:
    """Is the income above 50,000 $? Each column but the sampling weight is a field, and five are numbers too."""
    train = _read("adult/adult.data.gz")
    cells = np.array(train + _read("adult/adult.test.gz"))
    ids = torch.stack([_numbered(cells[:, at]) for at in range(14) if at != 2], 1)
    numbers = torch.from_numpy(cells[:, [0, 4, 10, 11, 12]].astype(np.float32)).log1p()
    numbers = (numbers - numbers[: len(train)].mean(0)) / numbers[: len(train)].std(0)
    labels = torch.from_numpy(np.char.startswith(cells[:, 14], ">")).float()
    model = DLRM((ids.amax(0) + 1).tolist(), numbers.shape[1])
    return model, [ids, numbers, labels], torch.arange(len(cells)) >= len(train)


def _movielens() -> tuple[nn.Module, list[torch.Tensor], torch.Tensor]:
    """Does a user give a film four stars or more? The latest fifth of each user's ratings is tested."""
    cells = np.array(_read("movielens-latest-small/ratings.csv.gz")[1:], float)
    cells = cells[np.lexsort((cells[:, 3], cells[:, 0]))]
    users = _numbered(cells[:, 0])
    films = _numbered(cells[:, 1]) + 1
    likes = torch.from_numpy(cells[:, 2] >= 4)
    counts = users.bincount().tolist()
    histories = []
    for rated, liked in zip(films.split(counts), likes.split(counts), strict=True):
        windows = nn.functional.pad(rated[liked], (HISTORY, 0)).unfold(0, HISTORY, 1)
        histories.append(windows[liked.cumsum(0) - liked.long()])  # without the candidate itself
    is_test = torch.cat([torch.arange(count) >= 0.8 * count for count in counts])
    return DIN(len(counts), int(films.max()) + 1), [users, films, torch.cat(histories), likes.float()], is_test


def _network(num_inputs: int, num_hidden: int, num_outputs: int) -> nn.Module:
    return nn.Sequential(nn.Linear(num_inputs, num_hidden), nn.ReLU(), nn.Linear(num_hidden, num_outputs))


def _numbered(column: np.ndarray) -> torch.Tensor:
    return torch.from_numpy(np.unique(column, return_inverse=True)[1])


def _read(name: str) -> list[list[str]]:
    with gzip.open(Path(os.environ["HPCPS_DATA"]) / "ctr" / name, "rt") as file:
        return [row for row in csv.reader(file, skipinitialspace=True) if len(row) > 1]
