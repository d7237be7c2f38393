"""Every Python block of the documentation runs: fragments on two workers, blocks that start a job in one process."""

from __future__ import annotations

import contextlib
import re
import threading
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pytest
import safetensors.torch
import torch
from pages import DOCUMENTS, blocks
from ranks import run_ranks, seeded
from torch import nn
from torch.utils.data import TensorDataset

import hpcps
import hpcps.torch as ht
from hpcps.cli.main import main
from hpcps.integrations.ddp import micro_batches
from hpcps.runtime.job import Job

BATCH, NUM_BATCHES = 8, 12
PROGRAMS = {f"{page}-{at}": block for page in DOCUMENTS for at, block in enumerate(blocks(page, "python"))}
OWN_TESTS = ("for_generator", "def scaled", "load_file", "read_run", "in micro_batches(", "init_process_group")
"""Words of the blocks that need special files or models, or a launcher (``tests/integrations/test_tutorial.py``)."""


def program(word: str) -> str:
    """The one program that has a word in it."""
    (found,) = (block for block in PROGRAMS.values() if word in block)
    return found


def context(code: str, job: Job | None) -> dict[str, Any]:
    """The names that a fragment may take for granted."""
    with seeded(0):
        points, model = torch.randn(512, 20), nn.Linear(20, 2)
        clicks = TensorDataset(torch.randint(10**9, (128, 3)), torch.randint(2, (128,)).float())
    dataset = TensorDataset(points, (points.sum(1) > 0).long())
    names: dict[str, Any] = {"contextlib": contextlib, "torch": torch, "hpcps": hpcps, "ht": ht, "job": job}
    names |= {"model": model, "dataset": dataset, "test_set": dataset, "clicks": clicks}
    names["loss_of"] = lambda x, y: nn.functional.cross_entropy(model(x), y)
    if job is not None and "DistributedOptimizer(" not in code:
        names["optimizer"] = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
    if job is not None and not re.search("^loader = ", code, re.MULTILINE):
        names["loader"] = ht.DistributedLoader(dataset, 64, job)
    return names


def write_images() -> None:
    with h5py.File("train.h5", "w") as file:
        file["images"] = np.full((300, 4, 4), 255, np.uint8)
        file["labels"] = np.arange(300)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("name", [name for name, code in PROGRAMS.items() if not any(map(code.count, OWN_TESTS))])
def test_a_program_runs(name: str) -> None:
    code = PROGRAMS[name]
    write_images()
    is_seeded = threading.Barrier(2)  # threads share torch's generator: no program may draw before both have a model

    def run(job: Job | None) -> torch.Tensor:
        names = context(code, job)
        if job is not None:
            is_seeded.wait(timeout=60)
        exec(code, names)
        if job is not None:
            job.finish()
        assert (names["job"] is not None and names["job"].num_steps > 0) == ("optimizer.step()" in code)
        return flat(names["model"])

    if re.search(r"(hpcps|ht)\.(init|run)\(", code):
        assert torch.isfinite(run(None)).all()
    else:
        one, other = run_ranks(run, num_workers=2).results
        assert torch.equal(one, other)
        assert torch.isfinite(one).all()


def train_briefly(job: Job) -> torch.Tensor:
    names = context("", job)
    exec(program("job.autocast():\n        loss = loss_of"), names)
    job.finish()
    return flat(names["model"])


def test_plain_torch_loads_an_exported_checkpoint() -> None:
    trained = hpcps.run(train_briefly, checkpoint={"dir": "saved"})
    assert [main(["ckpt", "export", "saved", name]) for name in ("model.safetensors", "both.pt")] == [0, 0]
    model = nn.Linear(20, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    exec(program("load_file"), {"torch": torch, "safetensors": safetensors, "model": model, "optimizer": optimizer})
    assert torch.equal(flat(model), trained)
    assert optimizer.param_groups[0]["lr"] == 0.1


def test_events_are_read_in_python() -> None:
    hpcps.run(train_briefly, log={"dir": "hpcps-run"})
    names: dict[str, Any] = {}
    exec(program("read_run"), names)
    assert names["run"].steps.num_samples.sum() == 512


def networks() -> tuple[nn.Module, nn.Module]:
    torch.manual_seed(2)
    return nn.Linear(16, 4), nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))


def flat(*models: nn.Module) -> torch.Tensor:
    return torch.cat([param.detach().flatten() for model in models for param in model.parameters() if param.numel()])


def test_two_models_train_by_two_optimizers() -> None:
    real = torch.randn(BATCH * NUM_BATCHES, 4, generator=torch.Generator().manual_seed(1))

    def worker(job: Job) -> torch.Tensor:
        generator, critic = networks()
        loader = ht.DistributedLoader(torch.utils.data.TensorDataset(real), BATCH, job, shuffle=False)
        names: dict[str, Any] = {"torch": torch, "ht": ht, "job": job, "loader": loader}
        exec(program("for_generator"), {**names, "generator": generator, "critic": critic})
        job.finish()
        return flat(generator, critic)

    generator, critic = networks()
    for_generator = torch.optim.Adam(generator.parameters(), lr=1e-4)
    for_critic = torch.optim.Adam(critic.parameters(), lr=4e-4)
    for batch in real.split(BATCH):
        fake = generator(torch.randn(len(batch), 16))
        for_critic.zero_grad()
        (critic(fake.detach()).mean() - critic(batch).mean()).backward()
        for_critic.step()
        for_generator.zero_grad()
        (-critic(fake).mean()).backward()
        for_generator.step()
    (alone,) = run_ranks(worker, num_workers=1).results
    torch.testing.assert_close(alone, flat(generator, critic))
    one, other = run_ranks(worker, num_workers=2).results
    assert torch.equal(one, other)
    assert torch.isfinite(one).all()
    assert not torch.equal(one, flat(*networks()))


def test_a_loop_over_micro_batches_accumulates_their_mean() -> None:
    names = context("", None)
    model = names["model"]
    points, labels = names["dataset"][:64]
    batches = zip(points.split(8), labels.split(8), strict=True)
    names |= {"micro_batches": micro_batches, "get_batch": lambda: next(batches)}
    exec(program("in micro_batches("), names)
    (expected,) = torch.autograd.grad(names["loss_of"](points, labels), model.weight)
    torch.testing.assert_close(model.weight.grad, expected)


def test_samples_come_from_an_hdf5_file() -> None:
    write_images()

    def worker(job: Job) -> list[int]:
        names: dict[str, Any] = {"hpcps": hpcps, "ht": ht, "job": job}
        exec(program("def scaled"), names)
        batches = list(names["loader"])
        assert all(torch.equal(images, torch.ones(len(labels), 4, 4)) for images, labels in batches)
        return [len(labels) for _, labels in batches]

    assert run_ranks(worker, num_workers=1).results == [[256, 44]]
