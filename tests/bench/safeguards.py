"""Two safeguards: what the divergence monitor gains, and whether embedding rows would need error feedback.

Whole jobs in one process, those of tests/unit/coordinator/test_divergence_runs.py and test_real_clicks.py.

    figure              what it is
    guard_loss          a quadratic, four async workers, a learning rate that only sync mode bears: final loss over the
                        least possible, with the monitor
    guard_off_loss      the same without it, up to 10^9; the bar says that the case does diverge
    rows_int8_DATA      test AUC that a DeepFM loses with int8 rows, which have no error feedback; mean of three seeds

The data sets are not part of the project (HPCPS_DATA); without them those figures are left out.
"""

from __future__ import annotations

import statistics
import sys
from functools import partial
from pathlib import Path

import torch
from runs import Figure
from sklearn.metrics import roc_auc_score

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))
sys.path += [str(Path(__file__).resolve().parents[1] / "unit" / name) for name in ("coordinator", "embedding")]

import test_real_clicks as clicks
from ranks import run_ranks
from test_divergence_runs import BEST, descend

import hpcps.torch as ht
from hpcps.core.config import CompressionConfig, RunConfig
from hpcps.runtime.job import Job

NUM_SEEDS, NUM_EPOCHS = 3, 2


def held_out_auc(ids: torch.Tensor, labels: torch.Tensor, seed: int, job: Job) -> float:
    num_rows, num_train = int(ids.max()) + 1, len(ids) * 4 // 5
    weights = ht.ServerEmbeddingBag(num_rows, 1, mode="sum", std=0.0, seed=seed)
    model = clicks.DeepFM(weights, ht.ServerEmbedding(num_rows, clicks.DIM, std=0.05, seed=seed + 1), ids.shape[1])
    optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(model.parameters(), lr=clicks.LR), model, job)
    loader = ht.DistributedLoader(
        torch.utils.data.TensorDataset(ids[:num_train], labels[:num_train]), clicks.BATCH, job
    )
    for _ in job.epochs(NUM_EPOCHS):
        for batch in loader:
            clicks.step(model, optimizer, *batch)
    with torch.no_grad():
        return float(roc_auc_score(labels[num_train:], model(ids[num_train:])))


def row_figures() -> list[Figure]:
    figures = []
    for load in (clicks.adult, clicks.shoppers, clicks.movielens) if clicks.DATA.exists() else ():
        data, means = load(), {}
        for codec in ("none", "int8"):
            compression = CompressionConfig(rules=(f"weights.*={codec}", f"vectors.*={codec}"))
            jobs = (
                (partial(held_out_auc, *data, seed), RunConfig(seed=seed, compression=compression))
                for seed in range(NUM_SEEDS)
            )
            means[codec] = statistics.fmean(
                run_ranks(job, num_workers=2, config=config).results[0] for job, config in jobs
            )
        print(f"{load.__name__}: AUC {means['none']:.5f}, with int8 rows {means['int8']:.5f}")
        figures.append(
            Figure(name=f"rows_int8_{load.__name__}", value=means["none"] - means["int8"], bar=0.001, at_most=True)
        )
    return figures


def main() -> None:
    guarded, free = (descend("async", guard=guard, lookahead=True)[0] / BEST for guard in (True, False))
    figures = [
        Figure(name="guard_loss", value=guarded, bar=1.1, at_most=True),
        Figure(name="guard_off_loss", value=free if free < 1e9 else 1e9, bar=1.1),
        *row_figures(),
    ]
    print("\n".join(figure.line() for figure in figures))


if __name__ == "__main__":
    main()
