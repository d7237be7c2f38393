"""Whole jobs whose checkpoint folder is also used by the script, or by another job."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
import torch
from ranks import run_ranks
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.checkpoint import lock
from hpcps.checkpoint.directory import CheckpointDirectory
from hpcps.core.config import CheckpointConfig, RunConfig
from hpcps.errors import ConfigError
from hpcps.runtime.job import Job


def train(job: Job, *, after_step: Callable[[int], None] = lambda step: None) -> bool:
    model = torch.nn.Linear(1, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
    loader = ht.DistributedLoader(TensorDataset(torch.ones(40, 1)), 4, job)
    resumed = job.checkpoint()
    for _ in job.epochs(1):
        for (x,) in loader:
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            after_step(job.num_steps)
    return resumed


@pytest.mark.parametrize("pattern", ["step-{}", "step-{:08d}"])
def test_a_scripts_own_step_folders_survive(tmp_path: Path, pattern: str) -> None:
    def save(step: int) -> None:
        (tmp_path / pattern.format(step)).mkdir(exist_ok=True)
        (tmp_path / pattern.format(step) / "model.pt").write_text(str(step))

    config = RunConfig(checkpoint=CheckpointConfig(dir=str(tmp_path), every="2", keep=1))
    run = partial(run_ranks, partial(train, after_step=save), num_workers=1, config=config)
    assert [run().results, run().results] == [[False], [True]]
    assert [int((tmp_path / pattern.format(step) / "model.pt").read_text()) for step in range(1, 11)] == [*range(1, 11)]
    assert len(CheckpointDirectory(tmp_path).newest_first()) == 1


def test_a_second_live_job_is_refused_and_the_first_is_unharmed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock, "GRACE_S", 0.0)
    run = partial(run_ranks, num_workers=1, config=RunConfig(checkpoint=CheckpointConfig(dir=str(tmp_path), every="2")))

    def start_another(step: int) -> None:
        if step == 5:
            with pytest.raises(ConfigError, match="in use by another job .*; give each job its own --checkpoint-dir"):
                run(train)

    assert run(partial(train, after_step=start_another)).results == [False]
    assert CheckpointDirectory(tmp_path).newest_first()[0].name == "step-00000010"
    assert run(train).results == [True]


def test_a_job_that_raised_releases_the_folder_while_its_process_lives(tmp_path: Path) -> None:
    def fail(step: int) -> None:
        assert (tmp_path / lock.LOCK_NAME).exists()
        raise InterruptedError

    job = partial(ht.run, partial(train, after_step=fail), checkpoint={"dir": str(tmp_path)})
    with pytest.raises(InterruptedError), ThreadPoolExecutor(1) as pool:
        pool.submit(job).result()
    assert not (tmp_path / lock.LOCK_NAME).exists()
