"""``hpcps ckpt``: a job's checkpoints are listed, verified, and resumed in plain PyTorch."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from ranks import run_ranks, seeded
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.cli.main import main
from hpcps.core.config import CheckpointConfig, CommConfig, RunConfig
from hpcps.runtime.job import Job

BATCH, NUM_BATCHES, SAVED = 12, 10, 4
X = torch.randn(BATCH * NUM_BATCHES, 20, generator=torch.Generator().manual_seed(5))


class Network(nn.Module):
    """Two layers with one weight, statistics, a scale of no dimension, and a layer that is not trained."""

    def __init__(self) -> None:
        super().__init__()
        with seeded(3):
            self.first, self.second, self.frozen = (nn.Linear(20, 20) for _ in range(3))
        self.second.weight = self.first.weight
        self.norm = nn.BatchNorm1d(20)
        self.scale = nn.Parameter(torch.tensor(1.0))
        self.frozen.requires_grad_(False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        found: torch.Tensor = self.frozen(self.second(self.norm(self.first(x)).tanh())) * self.scale
        return found


def made(kind: str) -> tuple[Network, torch.optim.Optimizer]:
    model = Network()
    bare = [model.scale, *model.norm.parameters()]
    others = [param for param in model.parameters() if all(param is not each for each in bare)]
    groups = [{"params": others, "weight_decay": 0.1}, {"params": bare, "lr": 0.02}]
    return model, getattr(torch.optim, kind)(groups, lr=0.01)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Any) -> None:
    for (x,) in batches:
        optimizer.zero_grad()
        (model(x) - x.roll(1, 1)).square().mean().backward()
        optimizer.step()


def job_of(job: Job, *, kind: str = "Adam") -> tuple[dict[str, Any], dict[str, Any]]:
    model, inner = made(kind)
    optimizer = ht.DistributedOptimizer(inner, model, job)
    train(model, optimizer, ht.DistributedLoader(TensorDataset(X), BATCH, job, shuffle=False))
    job.finish()
    return model.state_dict(), optimizer.state_dict()


def config_of(folder: Path) -> RunConfig:
    checkpoint = CheckpointConfig(dir=str(folder), every=str(SAVED), keep=100)
    return RunConfig(checkpoint=checkpoint, comm=CommConfig(shard_bytes=1024))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Adam", "Adafactor"])
def test_plain_pytorch_resumes_as_the_job_would(tmp_path: Path, kind: str) -> None:
    """From the middle of an epoch to the same end, with all names, moments and settings."""
    job = partial(job_of, kind=kind)
    ((state, memory),) = run_ranks(job, config=config_of(tmp_path), num_workers=1, num_servers=2).results
    model, optimizer = made(kind)
    checkpoint = str(tmp_path / f"step-{SAVED:08d}")
    assert main(["ckpt", "export", checkpoint, str(tmp_path / "a.pt")]) == 0
    assert main(["ckpt", "export", checkpoint, str(tmp_path / "a.safetensors")]) == 0
    found = torch.load(tmp_path / "a.pt", weights_only=True)
    model.load_state_dict(load_file(tmp_path / "a.safetensors"))
    torch.testing.assert_close(dict(model.state_dict()), found["model"], rtol=0, atol=0)
    optimizer.load_state_dict(found["optimizer"])
    train(model, optimizer, ((x,) for x in X.split(BATCH)[SAVED:]))
    torch.testing.assert_close(dict(model.state_dict()), dict(state))
    torch.testing.assert_close(optimizer.state_dict(), memory)


def test_the_newest_checkpoint_of_a_folder_is_the_final_one(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """To the bit, whatever the number of workers and servers; a file that is there stays."""
    folder, out = tmp_path / "saved", tmp_path / "end.pt"
    state, memory = run_ranks(job_of, config=config_of(folder), num_workers=2, num_servers=2).results[0]
    (folder / "step-00000011-3.partial").mkdir()
    out.write_text("mine")
    assert main(["ckpt", "export", str(folder), str(out)]) == 1
    assert f"cannot export to {out}: it already exists; give another name, or --force" in capsys.readouterr().err
    assert out.read_text() == "mine"
    assert main(["ckpt", "export", str(folder), str(out), "--force"]) == 0
    found = torch.load(out, weights_only=True)
    torch.testing.assert_close(found, {"model": dict(state), "optimizer": memory}, rtol=0, atol=0)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["end.pt", "saved"]


def test_several_models_are_told_apart(tmp_path: Path) -> None:
    def worker(job: Job) -> list[Any]:
        models = [nn.Linear(20, 20), nn.Linear(20, 20)]
        kinds = (torch.optim.Adam, torch.optim.SGD)
        optimizers = [
            ht.DistributedOptimizer(kind(model.parameters(), lr=0.01), model, job)
            for kind, model in zip(kinds, models, strict=True)
        ]
        for (x,) in ht.DistributedLoader(TensorDataset(X), BATCH, job):
            models[1](models[0](x)).square().mean().backward()
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
        job.finish()
        return [[dict(each.state_dict()) for each in models], [each.state_dict() for each in optimizers]]

    ((models, optimizers),) = run_ranks(worker, config=config_of(tmp_path), num_workers=1).results
    assert main(["ckpt", "export", str(tmp_path), str(tmp_path / "a.pt")]) == 0
    assert main(["ckpt", "export", str(tmp_path), str(tmp_path / "a.safetensors")]) == 0
    found = torch.load(tmp_path / "a.pt", weights_only=True)
    torch.testing.assert_close(found, {"model": models, "optimizer": optimizers}, rtol=0, atol=0)
    both = nn.ModuleList([nn.Linear(20, 20), nn.Linear(20, 20)])
    both.load_state_dict(load_file(tmp_path / "a.safetensors"))
    torch.testing.assert_close([dict(each.state_dict()) for each in both], models, rtol=0, atol=0)


def test_corruption_is_found(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run_ranks(job_of, config=config_of(tmp_path / "job"), num_workers=2, num_servers=2)
    folder = tmp_path / "saved"
    newest, middle, oldest = (folder / f"step-{number:08d}" for number in (10, 8, 4))
    for path in (newest, oldest):
        shutil.copytree(tmp_path / "job" / path.name, path)
    shutil.copytree(oldest, middle)
    (folder / "step-00000011-3.partial").mkdir()
    assert main(["ckpt", "verify", str(folder)]) == 0
    capsys.readouterr()
    data = bytearray((newest / "server-1.h5").read_bytes())
    data[len(data) // 2] ^= 1
    (newest / "server-1.h5").write_bytes(data)
    (middle / "server-0.h5").unlink()
    assert main(["ckpt", "verify", str(folder)]) == 1
    assert capsys.readouterr().out.splitlines() == [
        f"{folder}/step-00000011-3.partial: partial: still being written, or its job was killed",
        f"{newest}: damaged",
        f"    cannot use {newest}/server-1.h5: its checksum does not match",
        f"{middle}: damaged",
        f"    cannot read {middle}/server-0.h5: No such file or directory",
        f"{oldest}: intact",
    ]
    assert [main(["ckpt", "verify", str(path)]) for path in (newest, middle, oldest)] == [1, 1, 0]
    assert main(["ckpt", "export", str(folder), str(tmp_path / "a.pt")]) == 1
    assert not (tmp_path / "a.pt").exists()
    capsys.readouterr()
    assert main(["ckpt", "list", str(folder)]) == 0
    lines = [line.split(maxsplit=5) for line in capsys.readouterr().out.splitlines()]
    assert [(line[0], line[5]) for line in lines] == [
        ("step-00000011-3.partial", "partial: still being written, or its job was killed"),
        ("step-00000010", "10 global batches, after epoch 1  intact (quick check)"),
        ("step-00000008", f"damaged: cannot read {middle}/server-0.h5: No such file or directory"),
        ("step-00000004", "4 global batches, in epoch 1, 48 of 120 samples  intact (quick check)"),
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("list {0}/none", "cannot find checkpoints in {0}/none: there is no such directory; pass the job's"),
        (
            "verify {0}",
            "cannot find checkpoints in {0}: it has none; pass the job's --checkpoint-dir, or one checkpoint",
        ),
        ("export {0} {0}/a.pt", "cannot find checkpoints in {0}: it has none"),
        ("export {0} {0}/a.onnx", "cannot export to {0}/a.onnx: it ends in '.onnx', need one of .safetensors, .pt"),
        ("export {0} {0}/b/a.pt", "cannot export to {0}/b/a.pt: directory {0}/b does not exist; create it"),
    ],
)
def test_wrong_paths_are_reported(line: str, said: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["ckpt", *line.format(tmp_path).split()]) == 1
    assert capsys.readouterr().err.startswith(f"hpcps ckpt: {said.format(tmp_path)}")


@pytest.mark.slow
@pytest.mark.parametrize("trained", [True, False])
def test_tables_become_plain_embeddings(
    tmp_path: Path, trained: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Full tables, or ids and rows of what was trained."""

    def worker(job: Job) -> tuple[torch.Tensor, torch.Tensor]:
        model = nn.Sequential(ht.ServerEmbedding(30, 4, std=0.1), nn.Linear(4, 1), ht.ServerEmbedding(None, 2))
        optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(model.parameters()), model, job, loss="mean")
        for (ids,) in ht.DistributedLoader(TensorDataset(torch.arange(5, 17)), 4, job):
            (model[:2](ids).square().mean() + model[2](ids + 2**50).sum()).backward()
            optimizer.step()
            optimizer.zero_grad()
        rows = model[0].rows(torch.arange(30))
        job.finish()
        return rows, model[1].weight.detach()

    rows, weight = run_ranks(worker, config=config_of(tmp_path), num_workers=2, num_servers=2).results[0]
    out = tmp_path / "a.safetensors"
    assert main(["ckpt", "export", str(tmp_path), str(out), *(["--trained-rows"] if trained else [])]) == 0
    found = load_file(out)
    assert found.pop("2.ids").tolist() == [2**50 + each for each in range(5, 17)]
    assert found.pop("2.rows").shape == (12, 2)
    if trained:
        assert found["0.ids"].tolist() == list(range(5, 17))
        assert torch.equal(found["0.rows"], rows[5:17])
    else:
        plain = nn.Sequential(nn.Embedding(30, 4), nn.Linear(4, 1))
        plain.load_state_dict(found)
        assert torch.equal(plain[0].weight, rows)
        assert torch.equal(plain[1].weight, weight)
