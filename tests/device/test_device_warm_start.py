"""A model on a device starts from a checkpoint that was saved on the CPU."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from ranks import run_ranks, seeded
from test_training import KIND
from torch import nn

import hpcps.torch as ht
from hpcps.runtime.job import Job


@pytest.mark.parametrize("table", [ht.ServerEmbedding, nn.Embedding])
def test_a_warm_start_continues_on_a_device(tmp_path: Path, table: type[nn.Module]) -> None:
    def run(device: str, num_steps: int, seed: int, **options: Path) -> dict[str, torch.Tensor]:
        def worker(job: Job) -> dict[str, torch.Tensor]:
            with seeded(seed):
                model = nn.Sequential(table(20, 4), nn.Linear(4, 1))
            model.to(device)
            optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(model.parameters(), lr=0.1), model, job)
            job.checkpoint(**options)
            for _ in job.epochs(num_steps):
                optimizer.zero_grad()
                model(torch.arange(10).to(device)).square().mean().backward()
                optimizer.step()
            return {name: each.cpu() for name, each in model.state_dict().items()}

        return run_ranks(worker, num_workers=1).results[0]

    run("cpu", 2, 0, folder=tmp_path)
    torch.testing.assert_close(run(KIND, 2, 1, start_from=tmp_path), run("cpu", 4, 0))
