"""Steps of a model of 200 MB, each with its time: what `checkpoint.py` starts, with a checkpoint or without."""

from __future__ import annotations

import statistics
import sys
import time

import torch
from runs import write_result
from torch import nn

import hpcps
import hpcps.torch as ht

NUM_STEPS = 100
WIDTH = 5000
MIDDLE = slice(48, 60)
"""The steps in which the checkpoint is taken and written."""


def main() -> None:
    with hpcps.init() as job:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH))
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9), model, job)
        data = torch.utils.data.TensorDataset(torch.randn(NUM_STEPS * 8, WIDTH))
        times, before_s = [], 0.0
        for (x,) in ht.DistributedLoader(data, 8, job):
            now_s = time.monotonic()
            if before_s:
                times.append(now_s - before_s)
            before_s = now_s
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
        middle_s = max(times[MIDDLE])
        times = times[5:]
        if job.is_first:
            write_result(
                mean_s=statistics.fmean(times),
                median_s=statistics.median(times),
                longest_s=max(times),
                middle_s=middle_s,
            )


if __name__ == "__main__":
    sys.exit(main())
