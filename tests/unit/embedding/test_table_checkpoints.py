"""Jobs resume with their server-side embedding tables."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import torch
from embedding_scripts import BATCH, DIM, IDS, NUM_ROWS, TARGETS, WEIGHTS, Net
from ranks import run_ranks
from torch import nn

import hpcps.torch as ht
from hpcps.core.config import CheckpointConfig, RunConfig, TablesConfig
from hpcps.embedding import store
from hpcps.errors import ConfigError
from hpcps.runtime.job import Job


def resume_from(job: Job, *, num_epochs: int = 2, dies_at: int = -1) -> list[torch.Tensor]:
    """Train for some steps; the rows and all else."""
    model = Net(ht.ServerEmbedding(NUM_ROWS, DIM, seed=5))
    optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(model.parameters(), lr_decay=0.01), model, job)
    loader = ht.DistributedLoader(torch.utils.data.TensorDataset(torch.arange(len(IDS))), BATCH, job)
    for _ in job.epochs(num_epochs):
        for (batch,) in loader:
            if job.num_steps == dies_at:
                raise InterruptedError
            optimizer.zero_grad()
            (model(IDS[batch], WEIGHTS[batch]) - TARGETS[batch]).square().mean().backward()
            optimizer.step()
    return [model.table.rows(torch.arange(NUM_ROWS)), *(param.detach() for param in model.dense.parameters())]


@pytest.mark.slow
def test_a_job_resumes_with_its_tables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With too little memory, on another number of servers, to the bit. Steps continue between two rows of a copy."""
    monkeypatch.setattr(store, "_CHUNK_BYTES", 80)
    config = RunConfig(checkpoint=CheckpointConfig(dir=str(tmp_path), every="4", keep=100))
    whole = run_ranks(resume_from, num_workers=2, num_servers=2, config=config).results[0]
    for path in sorted(tmp_path.iterdir())[1:]:
        shutil.rmtree(path)
    config = config.replace(tables=TablesConfig(memory_bytes=16 << 20, dir=str(tmp_path.parent)))
    for num_servers in (3, 1):
        later = run_ranks(resume_from, num_workers=2, num_servers=num_servers, config=config).results[0]
        torch.testing.assert_close(later, whole, rtol=0, atol=0)


@pytest.mark.slow
def test_a_job_that_died_resumes_with_the_tables_in_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    memory = tmp_path / "memory"
    memory.mkdir()
    monkeypatch.setattr("hpcps.checkpoint.replicas._MEMORY", memory)
    for name in ("_REPLICA_INTERVAL_S", "_REPLICA_BACKOFF"):
        monkeypatch.setattr(f"hpcps.checkpoint.schedule.{name}", 0.0)
    train = partial(resume_from, num_epochs=20)
    whole = run_ranks(train, num_workers=2, num_servers=2).results[0]
    config = RunConfig(checkpoint=CheckpointConfig(dir=str(tmp_path / "saved"), every="1000", replicas=1))
    with pytest.raises(InterruptedError):
        run_ranks(partial(train, dies_at=90), num_workers=2, num_servers=2, config=config)
    assert not list((tmp_path / "saved").glob("step-*[0-9]"))
    later = run_ranks(train, num_workers=2, num_servers=2, config=config)
    assert 0 < len([name for name, _ in later.worker_events[0] if name == "step"]) < 100
    torch.testing.assert_close(later.results[0], whole, rtol=0, atol=0)


def test_a_checkpoint_of_other_tables_is_refused(tmp_path: Path) -> None:
    def worker(num_rows: int) -> Callable[[Job], None]:
        def train(job: Job) -> None:
            model = nn.Sequential(ht.ServerEmbedding(num_rows, 3), nn.Linear(3, 1))  # tables are found by their order
            optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
            loader = ht.DistributedLoader(torch.utils.data.TensorDataset(torch.arange(9)), 3, job)
            for _ in job.epochs(1):
                for (batch,) in loader:
                    model(batch).sum().backward()
                    optimizer.step()
                    optimizer.zero_grad()

        return train

    checkpoint = {"dir": str(tmp_path), "every": "1"}
    ht.run(worker(9), checkpoint=checkpoint)
    with pytest.raises(ConfigError, match=r"its embedding tables were \[\['0', 9, 3\]\], are \[\['0', 10, 3\]\]"):
        ht.run(worker(10), checkpoint=checkpoint)
