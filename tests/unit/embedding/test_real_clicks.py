"""On real data, server-side tables learn as well as plain PyTorch in one process, and better than a linear model."""

from __future__ import annotations

import csv
import gzip
import os
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
from ranks import run_ranks, seeded
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score
from sklearn.preprocessing import OneHotEncoder
from torch import nn

import hpcps.torch as ht
from hpcps.runtime.job import Job

DATA = Path(os.environ.get("HPCPS_DATA", Path(__file__).resolve().parents[4] / "shared" / "data")) / "ctr"
DIM, BATCH, LR = 8, 256, 0.05
needs_data = pytest.mark.skipif(
    not DATA.exists(), reason=f"no public data sets in {DATA}; HPCPS_DATA names their folder"
)


def read(path: str) -> list[list[str]]:
    with gzip.open(DATA / path, "rt") as file:
        return [row for row in csv.reader(file, skipinitialspace=True) if row]


def numbered(columns: list[list[str]]) -> torch.Tensor:
    """An id for each word of each column."""
    ids: dict[tuple[int, str], int] = {}
    return torch.tensor(
        [[ids.setdefault((at, word), len(ids)) for at, word in enumerate(row)] for row in zip(*columns, strict=True)]
    )


def binned(column: list[str], num_bins: int = 20) -> list[str]:
    """Numbers as words, about as many samples in each."""
    values = np.array(column, float)
    edges = np.unique(np.quantile(values, np.linspace(0, 1, num_bins + 1)[1:-1]))
    return [str(bin_) for bin_ in np.searchsorted(edges, values, side="right")]


def adult() -> tuple[torch.Tensor, torch.Tensor]:
    """Does somebody earn more than 50,000 $ a year?"""
    columns = list(map(list, zip(*read("adult/adult.data.gz")[:12_000], strict=True)))
    numbers = (0, 4, 10, 11, 12)
    fields = [binned(column) if at in numbers else column for at, column in enumerate(columns[:14]) if at != 2]
    return numbered(fields), torch.tensor([label.startswith(">") for label in columns[14]]).float()


def shoppers() -> tuple[torch.Tensor, torch.Tensor]:
    """Does somebody who looks around in a shop buy?"""
    rows = read("online_shoppers/online_shoppers_intention.csv.gz")[1:]
    order = np.random.default_rng(0).permutation(len(rows))
    columns = list(map(list, zip(*(rows[at] for at in order), strict=True)))
    fields = [binned(column) if at < 9 else column for at, column in enumerate(columns[:17])]
    return numbered(fields), torch.tensor([label == "TRUE" for label in columns[17]]).float()


def movielens() -> tuple[torch.Tensor, torch.Tensor]:
    """Does a user give a film 4 stars or more?"""
    users, films, stars, _ = map(list, zip(*read("movielens-latest-small/ratings.csv.gz")[1:], strict=True))
    order = torch.randperm(len(users), generator=torch.Generator().manual_seed(0))[:15_000]
    return numbered([users, films])[order], torch.tensor([float(star) >= 4 for star in stars])[order].float()


class DeepFM(nn.Module):
    """A weight and a vector for each id: the weights' sum, products of all pairs of vectors, a network over them."""

    def __init__(self, weights: nn.Module, vectors: nn.Module, num_fields: int) -> None:
        super().__init__()
        self.weights, self.vectors = weights, vectors
        with seeded(0):
            self.mlp = nn.Sequential(nn.Linear(num_fields * DIM, 32), nn.ReLU(), nn.Linear(32, 1))

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        vectors = self.vectors(ids)
        pairs = (vectors.sum(1).square() - vectors.square().sum(1)).sum(1) / 2
        return self.weights(ids).squeeze(1) + pairs + self.mlp(vectors.flatten(1)).squeeze(1)


def step(model: nn.Module, optimizer: torch.optim.Optimizer, ids: torch.Tensor, clicks: torch.Tensor) -> None:
    optimizer.zero_grad()
    nn.functional.binary_cross_entropy_with_logits(model(ids), clicks).backward()
    optimizer.step()


@pytest.mark.slow
@needs_data
@pytest.mark.parametrize(("load", "gain"), [(adult, 0.0), (shoppers, 0.02), (movielens, None)])
def test_tables_learn_from_real_data_what_plain_torch_learns(
    load: Callable[[], tuple[torch.Tensor, torch.Tensor]], gain: float | None
) -> None:
    """The area under the curve of the tested fifth, on the same batches; and where pairs tell more, what they bring."""
    ids, clicks = load()
    num_rows, num_train = int(ids.max()) + 1, len(ids) * 4 // 5 // BATCH * BATCH
    train, test = (ids[:num_train], clicks[:num_train]), (ids[num_train:], clicks[num_train:])

    def auc(model: nn.Module) -> float:
        with torch.no_grad():
            return float(roc_auc_score(test[1], model(test[0])))

    def worker(job: Job) -> tuple[float, list[torch.Tensor], torch.Tensor]:
        weights = ht.ServerEmbeddingBag(num_rows, 1, mode="sum", std=0.0, seed=0)  # draws nothing beside the others
        vectors = ht.ServerEmbedding(num_rows, DIM, std=0.05, seed=1)
        model = DeepFM(weights, vectors, ids.shape[1])
        optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(model.parameters(), lr=LR), model, job)
        first = vectors.rows(torch.arange(num_rows))
        loader = ht.DistributedLoader(
            torch.utils.data.TensorDataset(torch.arange(num_train)),
            BATCH,
            job,
            rows=lambda batch: dict.fromkeys((weights, vectors), train[0][batch[0]]),
        )
        seen = []
        for _ in job.epochs(2):
            for (batch,) in loader:
                step(model, optimizer, train[0][batch], train[1][batch])
                seen.append(batch)
        return auc(model), seen, first

    results = run_ranks(worker, num_workers=3, num_servers=2).results
    ours, _, first = results[0]
    plain = DeepFM(
        nn.EmbeddingBag(num_rows, 1, mode="sum", sparse=True, _weight=torch.zeros(num_rows, 1)),
        nn.Embedding.from_pretrained(first, freeze=False, sparse=True),
        ids.shape[1],
    )
    optimizer = torch.optim.Adagrad(plain.parameters(), lr=LR)
    for parts in zip(*(seen for _, seen, _ in results), strict=True):
        batch = torch.cat(parts)
        step(plain, optimizer, train[0][batch], train[1][batch])
    assert ours == pytest.approx(auc(plain), abs=1e-4)
    if gain is not None:
        encoder = OneHotEncoder(handle_unknown="ignore")
        linear = LogisticRegression(max_iter=300).fit(encoder.fit_transform(train[0]), train[1])
        assert ours > gain + roc_auc_score(test[1], linear.decision_function(encoder.transform(test[0])))
