"""Embedding tables on real ranks: what one process of plain PyTorch learns from the same batches."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from mpi_ranks import Ranks

import hpcps
import hpcps.torch as ht

NUM_ROWS, DIM, BATCH = 3_000, 16, 30
IDS = torch.randint(NUM_ROWS, (300, 40), generator=torch.Generator().manual_seed(1))
TARGETS = torch.sin(IDS.sum(1).float())
FIRST = torch.randn(NUM_ROWS, DIM, generator=torch.Generator().manual_seed(2))


@pytest.fixture(autouse=True)
def excepthook(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    yield


def loss_of(table: torch.nn.Module, batch: torch.Tensor) -> torch.Tensor:
    return (table(IDS[batch]).sum(1) - TARGETS[batch]).square().mean()


def plain(num_epochs: int) -> torch.Tensor:
    """The table's rows after the same batches in one process."""
    table = torch.nn.EmbeddingBag.from_pretrained(FIRST.clone(), freeze=False, sparse=True, mode="mean")
    optimizer = torch.optim.Adagrad(table.parameters(), lr=0.1)
    for batch in torch.arange(len(IDS)).split(BATCH) * num_epochs:
        optimizer.zero_grad()
        loss_of(table, batch).backward()
        optimizer.step()
    return table.weight.detach()


def train(folder: Path, *, num_epochs: int, **settings: object) -> torch.Tensor | None:
    """The table's rows at the end; None on a server."""
    try:
        with hpcps.init(log={"dir": str(folder), "progress_s": 1000.0}, **settings) as job:
            table = ht.ServerEmbeddingBag.from_pretrained(FIRST, freeze=False, mode="mean")
            optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(table.parameters(), lr=0.1), table, job)
            data = torch.utils.data.TensorDataset(torch.arange(len(IDS)))
            loader = ht.DistributedLoader(data, BATCH, job, shuffle=False, rows=lambda batch: {table: IDS[batch[0]]})
            for _ in job.epochs(num_epochs):
                for (batch,) in loader:
                    optimizer.zero_grad()
                    loss_of(table, batch).backward()
                    optimizer.step()
            return table.rows(torch.arange(NUM_ROWS))
    except SystemExit as left:
        assert left.code == 0
        return None


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("mode", ["auto", "messages", "rma"])
def test_tables_train_as_in_one_process(
    ranks: Ranks, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    monkeypatch.setattr("hpcps.embedding.rounds._ROUND_S", 1e-7)  # over any network, these few rows go in rounds
    monkeypatch.setattr("hpcps.embedding.client.RowClient.gains_by_prefetch", True)  # on one host too
    folder = Path(ranks.comm.bcast(str(tmp_path)))
    got = train(folder, num_epochs=2, server_num=ranks.size // 2, comm={"mode": mode, "deadline_s": 40.0})

    def check() -> None:
        if got is not None:
            torch.testing.assert_close(got, plain(2), rtol=1e-6, atol=1e-6)

    ranks.check(check)


@pytest.mark.slow
@pytest.mark.mpi(min_size=4)
def test_rows_migrate_from_a_server_that_becomes_slow(ranks: Ranks, tmp_path: Path) -> None:
    """From its 20th step on it takes a second for a megabyte."""
    folder = Path(ranks.comm.bcast(str(tmp_path)))
    settings = {"routing": {"interval_steps": 10}, "emulate": {"script": ("20:s1=1e6",)}}
    got = train(folder, num_epochs=10, server_num=2, comm={"deadline_s": 40.0}, **settings)
    ranks.comm.barrier()

    def check() -> None:
        if got is not None:
            torch.testing.assert_close(got, plain(10), rtol=1e-4, atol=1e-5)
            assert '"event":"rows"' in (folder / "events-r000.jsonl").read_text()

    ranks.check(check)
