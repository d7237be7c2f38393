"""A sampler that draws from the global generators yields one order, although each worker has its own random streams."""

from __future__ import annotations

import random
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import torch
from mpi_ranks import Ranks

import hpcps
import hpcps.torch as ht

NUM_SAMPLES = 60


class Shuffled:
    def __iter__(self) -> Iterator[list[int]]:
        order = np.random.permutation(NUM_SAMPLES)[torch.randperm(NUM_SAMPLES)].tolist()
        while order:
            size = random.randint(5, 15)
            yield order[:size]
            order = order[size:]


def train(folder: Path) -> list[list[int]]:
    """Return this rank's samples by epoch."""
    seen: list[list[int]] = [[], []]
    try:
        with hpcps.init(log={"dir": str(folder), "progress_s": 1000.0}, server_num=1) as job:
            model = torch.nn.Linear(1, 1)
            optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1e-3), model, job)
            loader = ht.DistributedLoader(range(NUM_SAMPLES), job=job, batch_sampler=Shuffled())
            for epoch in job.epochs(2):
                for index in loader:
                    seen[epoch] += index[: job.loop.batch.assignment.count].tolist()
                    optimizer.zero_grad()
                    model(torch.randn(len(index), 1)).mean().backward()
                    optimizer.step()
    except SystemExit as left:
        assert left.code == 0
    return seen


@pytest.mark.mpi(min_size=3)
def test_each_sample_is_used_once(ranks: Ranks, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)  # the job replaces it
    everyone = ranks.gather(train(tmp_path))
    first, second = ([index for seen in everyone for index in seen[epoch]] for epoch in range(2))
    assert sorted(first) == sorted(second) == list(range(NUM_SAMPLES))
    assert first != second
