"""The worker's row cache holds the frequent rows and respects the staleness bound."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from ranks import run_ranks
from torch import nn
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.comm.channel import Channel
from hpcps.core.config import CheckpointConfig, RunConfig
from hpcps.embedding.cache import HotRows
from hpcps.runtime.job import Job

NUM_ROWS = 100_000


def zipf(exponent: float, num_batches: int) -> list[np.ndarray]:
    """Different ids of batches of 20,000."""
    chances = np.arange(1, NUM_ROWS + 1) ** -exponent
    ranks = np.random.default_rng(0).choice(NUM_ROWS, (num_batches, 20_000), p=chances / chances.sum())
    return [np.unique(batch * 7919 % NUM_ROWS) for batch in ranks]


@pytest.mark.slow
@pytest.mark.parametrize("exponent", [1.05, 1.2])
def test_the_cache_hits_nearly_as_often_as_the_best_fixed_choice(exponent: float) -> None:
    """Which would be the most frequent ids, that nobody knows before."""
    capacity = NUM_ROWS // 100
    best = np.arange(capacity) * 7919 % NUM_ROWS
    hot = HotRows(NUM_ROWS, capacity, 1)
    own = others = 0
    for step, ids in enumerate(zipf(exponent, 60)):
        found, rows = hot.find(ids, 0)
        assert (rows[:, 0] == ids[found]).all()
        hot.keep(ids[~found], ids[~found, None].astype(np.float32), step)
        if step >= 20:
            own, others = own + np.count_nonzero(found), others + np.isin(ids, best).sum()
    assert own >= 0.95 * others


def test_a_cached_row_is_used_up_to_the_staleness_bound() -> None:
    hot, ids = HotRows(9, 4, 1), np.array([3, 5], np.int64)
    hot.keep(ids, np.ones((2, 1), np.float32), 7)
    assert hot.find(ids, 7)[0].tolist() == [True, True]
    assert hot.find(ids, 8)[0].tolist() == [False, False]
    hot.keep(ids[1:], np.full((1, 1), 2.0, np.float32), 9)
    found, rows = hot.find(ids, 8)
    assert (found.tolist(), rows.tolist()) == ([False, True], [[2.0]])


@pytest.mark.slow
@pytest.mark.parametrize("frozen", [True, False])
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_rows_cross_a_network_less_often(monkeypatch: pytest.MonkeyPatch, mode: str, frozen: bool) -> None:
    """In one group only those of a frozen table, for all others change with each step; the numbers are the same."""
    given = torch.randn(500, 4, generator=torch.Generator().manual_seed(1))
    asked: list[int] = []

    def worker(job: Job) -> None:
        model = nn.Sequential(ht.ServerEmbedding.from_pretrained(given, freeze=frozen), nn.Flatten(), nn.Linear(12, 1))
        nn.init.constant_(model[2].weight, 0.1)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        channel = job.loop.client.channel
        sent: list[int] = []
        bulk = channel.bulk

        def counting(rank: int, head: bytes, body: np.ndarray, **options: Any) -> None:
            sent.append(len(head) + body.nbytes)
            bulk(rank, head, body, **options)

        channel.bulk = counting
        loader = ht.DistributedLoader(TensorDataset(torch.arange(12 * job.num_workers)), 2 * job.num_workers, job)
        for (numbers,) in loader:
            sent.clear()
            ids = torch.tensor([[1, 2, 3], [4, 5, 10 + int(numbers[0])]])
            found = model[0](ids)
            if job.is_first:
                asked.append(sum(sent))
            if frozen:
                assert torch.equal(found, given[ids])
            model[1:](found).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    monkeypatch.setattr(Channel, "slowest_link_bytes_per_s", 1e8)
    run_ranks(worker, num_workers=1 if mode == "sync" else 2, config=RunConfig(sync_mode=mode))
    assert (asked[-1] < asked[0]) == (frozen or mode == "async")


def test_the_cache_is_cleared_on_resume(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Its tables have the rows of the job before, which began at random."""

    def worker(job: Job) -> torch.Tensor:
        model = nn.Sequential(ht.ServerEmbedding(9, 2), nn.Linear(2, 1))
        model[0].weight.requires_grad = False
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        model(torch.arange(9))
        loader = ht.DistributedLoader(TensorDataset(torch.arange(9)), 3, job)
        for _ in job.epochs(2):
            for (ids,) in loader:
                model(ids).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
        return model[0](torch.arange(9))

    monkeypatch.setattr(Channel, "slowest_link_bytes_per_s", 1e8)
    config = RunConfig(checkpoint=CheckpointConfig(dir=str(tmp_path), every="4"))
    first, later = (run_ranks(worker, num_workers=1, config=config).results[0] for _ in range(2))
    assert torch.equal(first, later)
