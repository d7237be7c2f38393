"""An optimizer's state goes from plain PyTorch to a job and back, and training resumes exactly."""

from __future__ import annotations

import copy
import io
from collections.abc import Callable
from typing import Any

import pytest
import torch
from ranks import run_ranks, seeded
from torch import nn
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.config import CommConfig, RunConfig
from hpcps.errors import ConfigError
from hpcps.runtime.job import Job

pytestmark = pytest.mark.usefixtures("both_places")

BATCH = 12
CONFIG = RunConfig(comm=CommConfig(shard_bytes=1024))
Make = Callable[[list[dict[str, Any]]], torch.optim.Optimizer]

OPTIMIZERS: dict[str, Make] = {
    "sgd": lambda groups: torch.optim.SGD(groups, lr=0.05, momentum=0.9, nesterov=True),
    "plain_sgd": lambda groups: torch.optim.SGD(groups, lr=0.05),
    "adam": lambda groups: torch.optim.Adam(groups, lr=0.01, amsgrad=True),
    "adamw": lambda groups: torch.optim.AdamW(groups, lr=0.01),
    "adagrad": lambda groups: torch.optim.Adagrad(groups, lr=0.05),
    "adafactor": lambda groups: torch.optim.Adafactor(groups, lr=0.05),
}


def made(make: Make) -> tuple[nn.Sequential, torch.optim.Optimizer]:
    with seeded(1):
        model = nn.Sequential(nn.Linear(30, 20), nn.Tanh(), nn.Linear(20, 20), nn.Tanh(), nn.Linear(20, 3))
    model[2].requires_grad_(False)
    params = list(model.parameters())
    return model, make([{"params": params[:3]}, {"params": params[3:], "lr": 0.02}])


def batches(number: int) -> TensorDataset:
    generator = torch.Generator().manual_seed(number)
    x = torch.randn(5 * BATCH, 30, generator=generator)
    return TensorDataset(x, x[:, :3].softmax(1))


def train(model: nn.Module, optimizer: torch.optim.Optimizer, loader: Any) -> None:
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


def plain(model: nn.Module, optimizer: torch.optim.Optimizer, number: int) -> None:
    train(model, optimizer, torch.utils.data.DataLoader(batches(number), BATCH))


def loader_of(job: Job, number: int) -> ht.DistributedLoader:
    return ht.DistributedLoader(batches(number), BATCH, job, shuffle=False)


def saved(**values: Any) -> bytes:
    file = io.BytesIO()
    torch.save(values, file)
    return file.getvalue()


def load(data: bytes) -> dict[str, Any]:
    found: dict[str, Any] = torch.load(io.BytesIO(data), weights_only=True)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("num_workers", [1, 3])
@pytest.mark.parametrize("loads", ["before it is wrapped", "after"])
def test_a_run_resumes_in_a_job_and_again_in_plain_pytorch(name: str, num_workers: int, loads: str) -> None:
    model, optimizer = made(OPTIMIZERS[name])
    plain(model, optimizer, 0)
    before = saved(model=model.state_dict(), optimizer=optimizer.state_dict())
    plain(model, optimizer, 1)
    plain(model, optimizer, 2)

    def worker(job: Job) -> bytes:
        model, plain_optimizer = made(OPTIMIZERS[name])
        checkpoint = load(before)
        if loads != "after":
            plain_optimizer.load_state_dict(checkpoint["optimizer"])
        optimizer = ht.DistributedOptimizer(plain_optimizer, model, job)
        model.load_state_dict(checkpoint["model"])
        if loads == "after":
            optimizer.load_state_dict(checkpoint["optimizer"])
        train(model, optimizer, loader_of(job, 1))
        return saved(model=model.state_dict(), optimizer=optimizer.state_dict()) if job.is_first else b""

    num_servers = 0 if num_workers == 1 else 2
    after = load(run_ranks(worker, num_workers=num_workers, num_servers=num_servers or 1, config=CONFIG).results[0])
    back, back_optimizer = made(OPTIMIZERS[name])
    back.load_state_dict(after["model"])
    back_optimizer.load_state_dict(after["optimizer"])
    plain(back, back_optimizer, 2)
    for got, expected in zip(back.parameters(), model.parameters(), strict=True):
        torch.testing.assert_close(got, expected, rtol=2e-4, atol=2e-5)


@pytest.mark.parametrize("num_workers", [0, 2])
def test_two_optimizers_resume_whenever_each_was_loaded(num_workers: int) -> None:
    """The first one after it was wrapped, which is before the second one is; no workers: one process by itself."""
    states, expected = [], []
    for number in (0, 2):
        model, optimizer = made(OPTIMIZERS["adamw"])
        plain(model, optimizer, number)
        states.append(saved(model=model.state_dict(), optimizer=optimizer.state_dict()))
        plain(model, optimizer, 1)
        expected.append(nn.utils.parameters_to_vector(model.parameters()).detach())

    def worker(job: Job) -> list[torch.Tensor]:
        (first, first_adam), (second, second_adam) = (made(OPTIMIZERS["adamw"]) for _ in range(2))
        for model, state in zip((first, second), states, strict=True):
            model.load_state_dict(load(state)["model"])
        first_optimizer = ht.DistributedOptimizer(first_adam, first, job)
        first_optimizer.load_state_dict(load(states[0])["optimizer"])
        second_adam.load_state_dict(load(states[1])["optimizer"])
        second_optimizer = ht.DistributedOptimizer(second_adam, second, job)
        for x, y in loader_of(job, 1):
            for model, optimizer in ((first, first_optimizer), (second, second_optimizer)):
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(x), y).backward()
                optimizer.step()
        job.finish()
        return [nn.utils.parameters_to_vector(model.parameters()).detach() for model in (first, second)]

    if num_workers:
        results = run_ranks(worker, num_workers=num_workers, config=CONFIG).results
    else:
        with ht.init() as job:
            results = [worker(job)]
    for result in results:
        torch.testing.assert_close(result, expected, rtol=2e-4, atol=2e-5)


def test_a_state_that_does_not_fit_is_refused_and_changes_nothing() -> None:
    small = torch.optim.Adam([torch.nn.Parameter(torch.zeros(3))]).state_dict()

    def worker(job: Job) -> None:
        model, adam = made(OPTIMIZERS["adamw"])
        optimizer = ht.DistributedOptimizer(adam, model, job)
        before = copy.deepcopy(optimizer.state_dict())
        with pytest.raises(ConfigError, match=r"parameter groups of \[1\] parameters, need \[3, 3\]"):
            optimizer.load_state_dict(small)
        other = copy.deepcopy(before)
        other["param_groups"][1]["amsgrad"] = True
        with pytest.raises(ConfigError, match="group 1 has amsgrad=True, need False"):
            optimizer.load_state_dict(other)
        other = copy.deepcopy(before)
        other["state"][0] = {"exp_avg": torch.zeros(4, 4)}
        with pytest.raises(ConfigError, match=r"'exp_avg'.* shape is \(4, 4\), need .*\(20, 30\)"):
            optimizer.load_state_dict(other)
        assert str(optimizer.state_dict()) == str(before)

    run_ranks(worker, num_workers=2, config=CONFIG)


@pytest.mark.usefixtures("on_servers")
def test_state_dict_after_shutdown_is_an_error() -> None:
    with ht.init() as job:
        model, adam = made(OPTIMIZERS["adamw"])
        optimizer = ht.DistributedOptimizer(adam, model, job)
    with pytest.raises(ConfigError, match="the job is over, and its servers have shut down"):
        optimizer.state_dict()
