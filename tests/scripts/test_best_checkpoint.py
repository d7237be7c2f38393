"""``keep_best`` keeps the weights of the epoch with the best logged value."""

from __future__ import annotations

import math
import os
from pathlib import Path

import pytest
import torch
from ranks import run_ranks, seeded
from safetensors.torch import load_file
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.checkpoint.directory import CheckpointDirectory
from hpcps.cli.main import main
from hpcps.core.config import CheckpointConfig, RunConfig
from hpcps.errors import ConfigError

MODES = {
    "workers": {},
    "servers": {"optimizer_on": "servers"},
    "async": {"sync_mode": "async"},
    "local steps": {"sync_mode": "hybrid", "sync_group_size": 1, "local_steps": "4"},
}


@pytest.fixture(autouse=True)
def fast_disk(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda file: None)


def train(folder, scores, *, by="min:score", mode="workers", breaks=False, edits=False, early=False, start_from=""):
    """Return the first worker's weights at the start, as epoch -1, and after each epoch, which has six batches."""

    def worker(job):
        with seeded(0):
            model = torch.nn.Linear(1, 1)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        loader = ht.DistributedLoader(TensorDataset(torch.linspace(0, 1, 48)[:, None]), 8, job)
        job.checkpoint(str(folder), every=5, keep=1, keep_best=by, start_from=start_from)
        seen = {-1: model.weight.item()}
        for epoch in job.epochs(len(scores) + breaks):
            for (x,) in loader:
                optimizer.zero_grad()
                (model(x) - 9).square().mean().backward()
                optimizer.step()
                if early:
                    job.log(score=1.0)
            seen[epoch] = model.eval().state_dict()["weight"].item()
            model.train()
            job.log(score=scores[epoch] + (epoch if job.is_first else -epoch))  # only the mean tells
            if breaks and epoch == len(scores) - 1:
                break
        if edits:
            torch.nn.init.zeros_(model.weight)
        return seen

    return run_ranks(worker, num_workers=2, config=RunConfig(**MODES[mode])).results[0]


def exported(path: Path) -> float:
    out = path.parent / "model.safetensors"
    assert main(["ckpt", "export", str(path), str(out), "--force"]) == 0
    return load_file(out)["weight"].item()


def test_the_list_marks_the_best_checkpoint(tmp_path, capsys):
    train(tmp_path, [2, 1, 3])
    capsys.readouterr()
    assert main(["ckpt", "list", str(tmp_path)]) == 0
    marks = {line.split()[0]: line.endswith("  best") for line in capsys.readouterr().out.splitlines()}
    assert marks == {"step-00000018": False, "step-00000012": True}


@pytest.mark.parametrize("mode", MODES)
def test_the_best_epoch_outlives_pruning(tmp_path, mode):
    seen = train(tmp_path / "a", [3, 2, 1, math.nan, 1, 2], mode=mode)
    assert [each.name for each in CheckpointDirectory(tmp_path / "a").newest_first()][1:] == ["step-00000018"]
    assert os.readlink(tmp_path / "a" / "best") == "step-00000018"
    if mode != "async":  # there a worker evaluates weights that lack the other's last pushes
        assert exported(tmp_path / "a" / "best") == seen[2]


def test_a_resume_must_beat_the_saved_value_and_another_job_starts_from_it(tmp_path):
    folder = tmp_path / "a"
    first = train(folder, [1, 3], by="max:score")
    train(folder, [1, 3, 2, 2], by="max:score")
    assert exported(folder / "best") == first[1]
    third = train(folder, [1, 3, 2, 2, 4, 0], by="max:score")
    assert len(CheckpointDirectory(folder).newest_first()) == 2
    assert train(tmp_path / "b", [0], start_from=str(folder / "best"))[-1] == third[4]


@pytest.mark.parametrize(("breaks", "edits", "epoch"), [(False, True, 1), (True, False, 1), (True, True, 0)])
def test_weights_that_were_changed_after_the_loop_are_not_the_best(tmp_path, breaks, edits, epoch):
    seen = train(tmp_path / "a", [2, 1], breaks=breaks, edits=edits)
    assert exported(tmp_path / "a" / "best") == seen[epoch]
    assert exported(tmp_path / "a") == (0 if edits else seen[1])


def test_the_users_own_best_stays(tmp_path, caplog):
    (tmp_path / "best").write_text("mine")
    train(tmp_path, [1, 2])
    assert (tmp_path / "best").read_text() == "mine"
    assert "to the best checkpoint, step-00000006: File exists" in caplog.text


def test_mistakes_are_named(tmp_path, caplog):
    with pytest.raises(ConfigError, match="need min:NAME or max:NAME"):
        CheckpointConfig(keep_best="score")
    train(tmp_path / "a", [1], by="min:scroe")
    assert "no checkpoint is the best by min:scroe" in caplog.text
    with pytest.raises(ConfigError, match="log it after the last step of the epoch"):
        train(tmp_path / "b", [1], early=True)
