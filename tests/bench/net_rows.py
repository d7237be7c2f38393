"""Steps of a table over the lab's links, with next to nothing dense above it. Started by embeddings.py.

The rows of the next batch are asked for ahead. A dense step that is stated stands for a GPU's: the worker sleeps for so
long between forward and backward.
"""

from __future__ import annotations

import argparse
import os
import time
from pathlib import Path

import torch
from runs import write_result
from table import BATCH, NUM_ROWS, draw_ids
from torch import nn

import hpcps
import hpcps.torch as ht


def idle_s() -> float:
    """Seconds that the machine's cores had nothing to do, the mean of them."""
    return float(Path("/proc/uptime").read_text().split()[1]) / (os.cpu_count() or 1)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--width", type=int, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--dense-s", type=float, default=0.0, help="seconds that the dense part takes in each step")
    args = parser.parse_args()
    ids = draw_ids(exponent=1.05)[: args.steps * BATCH]
    with hpcps.init() as job:
        table = ht.ServerEmbeddingBag(NUM_ROWS, args.width, mode="sum", std=0.01)
        model = nn.Sequential(table, nn.Linear(args.width, 1))
        optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(model.parameters(), lr=0.01), model, job)
        dataset = torch.utils.data.TensorDataset(ids)
        loader = ht.DistributedLoader(dataset, BATCH, job, shuffle=False, rows=lambda batch: {table: batch[0]})
        marks = []
        for _ in job.epochs(1):
            for (batch,) in loader:
                optimizer.zero_grad()
                loss = model(batch).square().mean()
                time.sleep(args.dense_s)
                loss.backward()
                optimizer.step()
                marks.append((time.monotonic(), idle_s()))
        (began_s, before_s), (ended_s, after_s) = marks[len(marks) // 5], marks[-1]
        write_result(busy_frac=1 - (after_s - before_s) / (ended_s - began_s))


if __name__ == "__main__":
    main()
