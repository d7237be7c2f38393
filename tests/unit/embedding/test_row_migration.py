"""Rows start where the links allow, and migrate between servers without changing the result."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from embedding_scripts import BATCH, DIM, IDS, NUM_ROWS, TARGETS, WEIGHTS, Net, optimizer_of
from ranks import Outcome, run_ranks

import hpcps.torch as ht
from hpcps.comm.channel import Channel
from hpcps.core.config import EmulateConfig, RoutingConfig, RunConfig, TablesConfig
from hpcps.embedding.client import RowClient
from hpcps.runtime.job import Job


@pytest.mark.parametrize(("link", "fractions"), [(0.0, [0.75, 0.25]), (1e10, [0.75, 0.25]), (1e7, [0.5, 0.5])])
def test_behind_a_slow_link_a_faster_server_gets_no_more_rows(monkeypatch, link: float, fractions: list[float]) -> None:
    def worker(job):
        model = torch.nn.Sequential(ht.ServerEmbedding(9, 2), torch.nn.Linear(2, 1))
        ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        model(torch.arange(9))

    found, send = [], RowClient.send_partition
    monkeypatch.setattr(RowClient, "send_partition", lambda self: found.append(self._partition) or send(self))
    monkeypatch.setattr(Channel, "slowest_link_bytes_per_s", link)
    config = RunConfig(emulate=EmulateConfig(server_bytes_per_s=(3e9, 1e9)))
    run_ranks(worker, num_workers=1, num_servers=2, config=config)
    assert (np.bincount(found[0]) / found[0].size).tolist() == fractions


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "memory_bytes", "place"),
    [("sync", 0, "workers"), ("sync", 0, "servers"), ("sync", 16 << 20, "servers"), ("async", 0, "auto")],
)
def test_rows_migrate_from_a_server_that_becomes_slow(
    monkeypatch: pytest.MonkeyPatch, mode: str, memory_bytes: int, place: str
) -> None:
    """From its 20th step on it takes 30 ms a KB. In one group the model learns the same as without."""
    monkeypatch.setattr("hpcps.embedding.client._MIGRATION_FRAC", 1e-5)  # five rounds

    def worker(job: Job) -> list[torch.Tensor]:
        model = Net(ht.ServerEmbedding(NUM_ROWS, DIM, seed=5))
        optimizer = ht.DistributedOptimizer(optimizer_of("Adagrad", model), model, job)
        loader = ht.DistributedLoader(torch.utils.data.TensorDataset(torch.arange(len(IDS))), BATCH, job)
        for _ in job.epochs(20):
            for (batch,) in loader:
                optimizer.zero_grad()
                (model(IDS[batch], WEIGHTS[batch]) - TARGETS[batch]).square().mean().backward()
                optimizer.step()
        return [model.table.rows(torch.arange(NUM_ROWS)), *(param.detach() for param in model.dense.parameters())]

    def run(*script: str) -> Outcome:
        config = RunConfig(
            sync_mode=mode,
            optimizer_on=place,  # otherwise only the emulated run takes the servers' kernel, which rounds differently
            emulate=EmulateConfig(script=script),
            routing=RoutingConfig(interval_steps=10),
            tables=TablesConfig(memory_bytes=memory_bytes),
        )
        return run_ranks(worker, num_workers=2, num_servers=2, config=config)

    outcome = run("20:s1=3e4")
    reasons = [fields["reason"] for fields in outcome.of_event("rows")]
    # Before the 20th step both servers take their real time, by which a busy host may move rows either way.
    away = [reason for reason in reasons if re.search(r"server 1 takes [1-9][0-9]+\.[0-9] ms", reason)]
    assert away and re.search("the new split is [5-9][0-9]%, [0-4]?[0-9]%$", away[0])
    if mode == "sync":
        torch.testing.assert_close(outcome.results[0], run().results[0], rtol=0, atol=0)


def check_moves(worker: Callable[[Job], list[torch.Tensor]]) -> None:
    """Rows leave a server that becomes slow, and the worker returns what it does without."""

    def run(*script: str) -> Outcome:
        config = RunConfig(
            emulate=EmulateConfig(script=script), routing=RoutingConfig(interval_steps=7), optimizer_on="servers"
        )
        return run_ranks(worker, num_workers=2, num_servers=2, config=config)

    outcome = run("5:s1=3e4")
    assert outcome.of_event("rows")
    torch.testing.assert_close(outcome.results[0], run().results[0], rtol=0, atol=0)


@pytest.mark.slow
def test_rows_move_while_gradients_are_accumulated() -> None:
    """Over the ends of epochs, so that no batch is a good moment for all."""

    def worker(job: Job) -> list[torch.Tensor]:
        model = Net(ht.ServerEmbedding(NUM_ROWS, DIM, seed=5))
        optimizer = ht.DistributedOptimizer(optimizer_of("Adagrad", model), model, job)
        loader = ht.DistributedLoader(torch.utils.data.TensorDataset(torch.arange(48)), 12, job)
        number = 0
        for _ in job.epochs(40):
            for (batch,) in loader:
                number += 1
                with optimizer.no_sync() if number % 3 else nullcontext():
                    (model(IDS[batch], WEIGHTS[batch]) - TARGETS[batch]).square().mean().backward()
                if number % 3 == 0:
                    optimizer.step()
                    optimizer.zero_grad()
        return [model.table.rows(torch.arange(NUM_ROWS)), *(param.detach() for param in model.dense.parameters())]

    check_moves(worker)


@pytest.mark.slow
def test_rows_move_between_the_steps_of_two_optimizers() -> None:
    def worker(job: Job) -> list[torch.Tensor]:
        model = Net(ht.ServerEmbedding(NUM_ROWS, DIM, seed=5))
        kinds = torch.optim.SGD(model.dense.parameters(), lr=0.1), torch.optim.SparseAdam([model.table.weight], lr=0.01)
        optimizers = [ht.DistributedOptimizer(each, model, job) for each in kinds]
        loader = ht.DistributedLoader(torch.utils.data.TensorDataset(torch.arange(48)), 12, job)
        for _ in job.epochs(20):
            for (batch,) in loader:
                (model(IDS[batch], WEIGHTS[batch]) - TARGETS[batch]).square().mean().backward()
                for optimizer in optimizers:
                    optimizer.step()
                    optimizer.zero_grad()
        return [model.table.rows(torch.arange(NUM_ROWS)), *(param.detach() for param in model.dense.parameters())]

    check_moves(worker)
