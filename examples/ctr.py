"""Will this advertisement be clicked? A DeepFM on clicks in Criteo's format, with its embedding tables on the servers.

A row has a click (0 or 1), 13 counts and 26 categories; any but the click may be empty. Every tenth row is a test
row. Without files, clicks are drawn from a model with pairwise interactions, which a logistic regression (--linear)
cannot learn. The example needs pip install 'hpcps[files]'.

    hpcps launch -n 4 --server-num 2 examples/ctr.py
    hpcps launch -n 4 --server-num 2 examples/ctr.py --data train.txt --batch 4096
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import torch
from torch import nn

import hpcps
import hpcps.torch as ht

NUM_COUNTS, NUM_WORDS, DIM = 13, 26, 8
COUNTS = [f"I{number + 1}" for number in range(NUM_COUNTS)]
WORDS = [f"C{number + 1}" for number in range(NUM_WORDS)]
NAMES = ["label", *COUNTS, *WORDS]


def open_clicks(paths: Path | list[Path]) -> ht.FileDataset:
    counts = ht.Column(COUNTS, "double", fill=torch.nan)
    words = ht.Column(WORDS, "hash", modulo=2**56)
    return ht.FileDataset(paths, {"label": "label", "counts": counts, "words": words}, names=NAMES)


def to_ids(batch: dict[str, torch.Tensor]) -> tuple[torch.Tensor, torch.Tensor]:
    """Return an id for each field's value, and the clicks. Counts are bucketed by sign and power of two."""
    counts = batch["counts"].trunc()
    buckets = (1 + 2 * counts.frexp().exponent + (counts < 0)).masked_fill(counts.isnan(), 0)
    values = torch.cat([buckets, batch["words"]], dim=1)
    return values * values.shape[1] + torch.arange(values.shape[1]), batch["label"]


def draw_clicks(folder: Path, num_samples: int) -> Path:
    """Write synthetic clicks, the same on every worker."""
    numbers = np.random.default_rng(0)
    tastes = numbers.standard_normal((NUM_WORDS, 30, 4)) / 4
    for start in range(0, num_samples, 10_000):
        words = (30 * numbers.random((min(10_000, num_samples - start), NUM_WORDS)) ** 1.5).astype(int)
        vectors = tastes[np.arange(NUM_WORDS), words]
        logits = (vectors.sum(1) ** 2 - (vectors**2).sum(1)).sum(1) - 1
        clicks = numbers.random(len(words)) < 1 / (1 + np.exp(-logits))
        pq.write_table(pa.table([clicks, *words.T[:NUM_COUNTS] % 7, *words.T], NAMES), folder / f"{start}.parquet")
    return folder


class DeepFM(nn.Module):
    """A weight and a vector per feature value: their sum, all pairwise products, and a network over the vectors."""

    def __init__(self, *, linear: bool) -> None:
        super().__init__()
        self.linear = linear
        self.weights = ht.ServerEmbeddingBag(None, 1, mode="sum", std=0.0)
        self.vectors = ht.ServerEmbedding(None, DIM, std=0.05)
        self.mlp = nn.Sequential(nn.Linear((NUM_COUNTS + NUM_WORDS) * DIM, 64), nn.ReLU(), nn.Linear(64, 1))

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.weights(ids).squeeze(1)
        if self.linear:
            return logits
        vectors = self.vectors(ids)
        pairs = (vectors.sum(1).square() - vectors.square().sum(1)).sum(1) / 2
        return logits + pairs + self.mlp(vectors.flatten(1)).squeeze(1)


def main() -> None:
    parser = argparse.ArgumentParser(description="Learn from clicks, with embedding tables on servers.")
    parser.add_argument("--data", type=Path, nargs="+", help="files or folders: TSV or CSV, plain or .gz, or Parquet")
    parser.add_argument("--samples", type=int, default=200_000, help="synthetic lines to generate without a file")
    parser.add_argument("--batch", type=int, default=512, help="global batch size")
    parser.add_argument("--linear", action="store_true", help="train a logistic regression as a baseline")
    args = parser.parse_args()
    with hpcps.init() as job, tempfile.TemporaryDirectory() as folder:
        train_set, test_set = open_clicks(args.data or draw_clicks(Path(folder), args.samples)).split(10)
        torch.manual_seed(0)
        model = DeepFM(linear=args.linear).to(job.device)
        tables = [model.weights, model.vectors][: 1 if args.linear else 2]
        optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(model.parameters(), lr=0.05), model, job)
        train = ht.DistributedLoader(
            train_set,
            args.batch,
            job,
            num_workers=1,
            collate_fn=to_ids,
            rows=lambda batch: dict.fromkeys(tables, batch[0]),
        )
        for _ in job.epochs(1):
            for ids, clicks in train:
                optimizer.zero_grad()
                loss = nn.functional.binary_cross_entropy_with_logits(model(ids), clicks.to(job.device))
                loss.backward()
                optimizer.step()
                job.log(loss=loss)
        test = ht.DistributedLoader(test_set, 4096, job, train=False, collate_fn=to_ids)
        model.eval()
        with torch.no_grad():
            found = [(model(ids).cpu(), clicks) for ids, clicks in test]
        logits = job.gather([logits for logits, _ in found])
        clicks = job.gather([clicks for _, clicks in found])
        log_loss = nn.functional.binary_cross_entropy_with_logits(logits, clicks)
        if job.is_first:
            job.summary(test_auc=ht.roc_auc(logits, clicks), test_log_loss=log_loss)


if __name__ == "__main__":
    main()
