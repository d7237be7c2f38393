"""Common script patterns, each beside plain PyTorch on the pooled batches: one process, two workers and three."""

from __future__ import annotations

import contextlib
import copy
import io
import random
from collections.abc import Callable, Iterable
from typing import Any, TypeAlias

import numpy as np
import pytest
import torch
from habit_scripts import BATCH, CONFIG, EPOCHS, Net, data, loss
from ranks import run_ranks
from torch import nn
from torch.utils.data import TensorDataset

import hpcps
import hpcps.torch as ht
from hpcps.core.config import EmulateConfig, RunConfig, StalenessConfig
from hpcps.engine.device.rng import WorkerRng
from hpcps.runtime.job import Job
from hpcps.worker.client import WorkerClient

pytestmark = pytest.mark.usefixtures("both_places")
Batches: TypeAlias = Iterable[list[torch.Tensor]]
Script: TypeAlias = Callable[[nn.Module, torch.optim.Optimizer, Callable[[], Batches]], None]


def pooled(num_samples: int = 96) -> Batches:
    inputs, targets = data(num_samples).tensors
    return [list(batch) for batch in zip(inputs.split(BATCH), targets.split(BATCH), strict=True)]


def clamps(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Callable[[], Batches]) -> None:
    for _ in range(EPOCHS):
        for x, y in batches():
            optimizer.zero_grad()
            loss(model, x, y).backward()
            optimizer.step()
            for param in model.parameters():
                param.data.clamp_(-0.15, 0.15)


def prunes_late(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Callable[[], Batches]) -> None:
    """Once, long after the first steps, and never again."""
    num_steps = 0
    for _ in range(3):
        for x, y in batches():
            optimizer.zero_grad()
            loss(model, x, y).backward()
            optimizer.step()
            num_steps += 1
            if num_steps == 20:
                for param in model.parameters():
                    param.data[::2] = 0


def loads_a_part(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Callable[[], Batches]) -> None:
    start = copy.deepcopy(model.last.state_dict())
    for _ in range(EPOCHS):
        for step, (x, y) in enumerate(batches()):
            optimizer.zero_grad()
            loss(model, x, y).backward()
            optimizer.step()
            if step == 3:
                model.last.load_state_dict(start)


def drops_steps(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Callable[[], Batches]) -> None:
    for _ in range(EPOCHS):
        for step, (x, y) in enumerate(batches()):
            loss(model, x, y).backward()
            if step % 3 != 1:
                optimizer.step()
            model.zero_grad()


def drops_gradients(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Callable[[], Batches]) -> None:
    for _ in range(EPOCHS):
        for step, (x, y) in enumerate(batches()):
            optimizer.zero_grad()
            loss(model, x, y).backward()
            if step > 2:
                model.shared.weight.grad = None
            optimizer.step()


def checkpoints(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Callable[[], Batches]) -> None:
    for _ in range(EPOCHS):
        for x, y in batches():
            optimizer.zero_grad()
            loss(model, x.requires_grad_(), y, again=True).backward()
            optimizer.step()


def replaces_data(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Callable[[], Batches]) -> None:
    for _ in range(EPOCHS):
        for x, y in batches():
            optimizer.zero_grad()
            loss(model, x, y).backward()
            optimizer.step()
            for param in model.parameters():
                param.data = param.data.clamp(-0.15, 0.15)


def makes_gradients(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Callable[[], Batches]) -> None:
    for _ in range(EPOCHS):
        for x, y in batches():
            params = list(model.parameters())
            for param, gradient in zip(params, torch.autograd.grad(loss(model, x, y), params), strict=True):
                param.grad = gradient
            if isinstance(optimizer, ht.DistributedOptimizer):
                optimizer.average_gradients()
            optimizer.step()


def averages(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Callable[[], Batches]) -> None:
    """A moving average of the weights, which the model takes over in the end."""
    mean = torch.optim.swa_utils.AveragedModel(model, multi_avg_fn=torch.optim.swa_utils.get_ema_multi_avg_fn(0.8))
    for _ in range(EPOCHS):
        for x, y in batches():
            optimizer.zero_grad()
            loss(model, x, y).backward()
            optimizer.step()
            mean.update_parameters(model)
    model.load_state_dict(mean.module.state_dict())


def skips_batches(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Callable[[], Batches]) -> None:
    """Two of four whose gradients are added up."""
    for _ in range(EPOCHS):
        for step, (x, y) in enumerate(batches()):
            if step % 4 in (0, 3):
                loss(model, x, y).backward()
            if step % 4 == 3:
                optimizer.step()
                optimizer.zero_grad()


def hooks_steps(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Callable[[], Batches]) -> None:
    def halve(*_: object) -> None:
        for param in model.parameters():
            param.grad.mul_(0.5)

    optimizer.register_step_pre_hook(halve)
    for _ in range(EPOCHS):
        for x, y in batches():
            optimizer.zero_grad()
            loss(model, x, y).backward()
            optimizer.step()


HABITS = [
    clamps,
    prunes_late,
    replaces_data,
    loads_a_part,
    drops_steps,
    drops_gradients,
    makes_gradients,
    checkpoints,
    averages,
    skips_batches,
    hooks_steps,
]


@pytest.mark.slow
@pytest.mark.parametrize("num_samples", [96, 97])
@pytest.mark.parametrize("num_workers", [1, 2, 3])
@pytest.mark.parametrize("script", HABITS)
def test_a_script_pattern_has_the_same_effect_as_in_plain_torch(
    script: Script, num_workers: int, num_samples: int
) -> None:
    """97 samples leave one for the last batch, which only one worker gets."""
    compare(script, num_workers=num_workers, num_samples=num_samples)


def compare(script: Script, *, num_workers: int, num_samples: int) -> None:
    def worker(job: Job) -> torch.Tensor:
        model = Net()
        wrapped = torch.optim.SGD(model.parameters(), lr=0.03, momentum=0.5, weight_decay=0.01)
        optimizer = ht.DistributedOptimizer(wrapped, model, job)
        loader = ht.DistributedLoader(data(num_samples), BATCH, job, shuffle=False)
        script(model, optimizer, lambda: loader)
        job.finish()
        return nn.utils.parameters_to_vector(model.parameters()).detach()

    model = Net()
    plain = torch.optim.SGD(model.parameters(), lr=0.03, momentum=0.5, weight_decay=0.01)
    script(model, plain, lambda: pooled(num_samples))
    expected = nn.utils.parameters_to_vector(model.parameters()).detach()
    for params in run_ranks(worker, num_workers=num_workers, config=CONFIG).results:
        torch.testing.assert_close(params, expected, rtol=1e-4, atol=1e-5)


def adds_up(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Callable[[], Batches]) -> None:
    """Half of the last gradient stays, as a momentum of one's own."""
    for _ in range(EPOCHS):
        for x, y in batches():
            loss(model, x, y).backward()
            before = [float(param.grad.norm()) for param in model.parameters()]
            optimizer.step()
            assert [float(norm) for norm in torch._foreach_norm([param.grad for param in model.parameters()])] == before
            for param in model.parameters():
                param.grad.mul_(0.5)
    assert model.last.bias.grad.numpy().shape == (1,)
    copy.deepcopy(model)


class LateRequest:
    """Of a push that still reads its gradients when the response is there."""

    def __init__(self) -> None:
        self._num_polls = 0

    @property
    def done(self) -> bool:
        self._num_polls += 1
        return self._num_polls > 1


@pytest.mark.slow
@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("num_workers", [1, 2, 3])
@pytest.mark.usefixtures("on_servers")
def test_gradients_may_be_used_after_the_step(monkeypatch: pytest.MonkeyPatch, num_workers: int, is_late: bool) -> None:
    """Also while a push is still on its way."""
    push, seen = WorkerClient.push, set()

    def push_late(*args: Any, **options: Any) -> list[Any]:
        return [*push(*args, **options), LateRequest()]

    def script(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Callable[[], Batches]) -> None:
        optimizer.register_step_post_hook(lambda *_: seen.add(type(model.last.bias.grad)))
        adds_up(model, optimizer, batches)

    if is_late:
        monkeypatch.setattr(WorkerClient, "push", push_late)
    compare(script, num_workers=num_workers, num_samples=96)
    assert seen == {torch.Tensor}


@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize("num_workers", [1, 3])
def test_a_loss_may_be_a_sum_over_samples(mode: str, num_workers: int) -> None:
    """The weight moves by the rate times the samples, however they are split."""

    def worker(job: Job) -> float:
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job, loss="sum")
        for _ in job.epochs(1):
            for (x,) in ht.DistributedLoader(TensorDataset(torch.ones(97, 1)), BATCH, job):
                optimizer.zero_grad()
                model(x).sum().backward()
                optimizer.step()
        return model.weight.item()

    config = RunConfig(sync_mode=mode, staleness=StalenessConfig(decay="none"))
    for weight in run_ranks(worker, num_workers=num_workers, config=config).results:
        assert weight == pytest.approx(-9.7, rel=1e-5 if mode == "sync" else 0.15)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"loss": "sum"}, {"gradients": "owned"}], ids=str)
@pytest.mark.parametrize("num_workers", [1, 3])
def test_gradients_may_be_set_to_zero_in_place(num_workers: int, settings: dict[str, Any]) -> None:
    """Also after a step that is left out."""

    def script(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Batches) -> torch.Tensor:
        for step, (x, y) in enumerate(batches):
            optimizer.zero_grad(set_to_none=False)
            error = (model(x) - y) ** 2
            (error.sum() / BATCH if "loss" in settings else error.mean()).backward()
            if step != 3:
                optimizer.step()
        return nn.utils.parameters_to_vector(model.parameters()).detach()

    def worker(job: Job) -> torch.Tensor:
        model = Net()
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.03), model, job, **settings)
        return script(model, optimizer, ht.DistributedLoader(data(), BATCH, job, shuffle=False))

    model = Net()
    expected = script(model, torch.optim.SGD(model.parameters(), lr=0.03), pooled())
    for params in run_ranks(worker, num_workers=num_workers, config=CONFIG).results:
        torch.testing.assert_close(params, expected, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(("kind", "expected"), [("mean", 2.0), ("sum", 6.0)])
@pytest.mark.parametrize("breaks", [False, True])
def test_all_workers_count_alike_in_steps_outside_of_a_loop(breaks: bool, kind: Any, expected: float) -> None:
    """Though only one of them had a sample of the last batch."""

    def worker(job: Job) -> list[float]:
        model = nn.Linear(1, 1, bias=False)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job, loss=kind)
        moved = []
        for _ in range(2):
            for step, (x,) in enumerate(ht.DistributedLoader(TensorDataset(torch.ones(13, 1)), BATCH, job)):
                optimizer.zero_grad()
                model(x).mean().backward()
                optimizer.step()
                if breaks and step == 1:
                    break
            before = model.weight.item()
            optimizer.zero_grad()
            (model.weight.sum() * (1 + job.worker_index)).backward()
            optimizer.step()
            moved.append(before - model.weight.item())
        return moved

    for moved in run_ranks(worker, num_workers=3, config=CONFIG, timeout_s=20).results:
        assert moved == pytest.approx([expected] * 2, rel=1e-4)


@pytest.mark.parametrize("num_workers", [1, 2, 3])
def test_a_buffer_may_be_a_new_tensor_after_each_batch(num_workers: int) -> None:
    """The moving mean of a layer's output, which has a graph of its own."""

    def follow(layer: nn.Module, _: object, output: torch.Tensor) -> None:
        layer.center = 0.9 * layer.center + 0.1 * output.mean(0)  # type: ignore[operator]

    def made() -> Net:
        model = Net()
        model.first.register_buffer("center", torch.zeros(40))
        model.first.register_forward_hook(follow)
        return model

    def train(model: Net, optimizer: torch.optim.Optimizer, batches: Batches) -> None:
        for x, y in batches:
            optimizer.zero_grad()
            loss(model, x, y).backward()
            optimizer.step()
            model.first.center = model.first.center.detach()

    def worker(job: Job) -> object:
        model = made()
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.03), model, job)
        train(model, optimizer, ht.DistributedLoader(data(), BATCH, job, shuffle=False))
        model(pooled()[0][0])
        job.finish()
        return model.first.center

    model = made()
    train(model, torch.optim.SGD(model.parameters(), lr=0.03), pooled())
    model(pooled()[0][0])
    for center in run_ranks(worker, num_workers=num_workers, config=CONFIG).results:
        torch.testing.assert_close(center, model.first.center, rtol=1e-4, atol=1e-5)


def test_batch_norm_never_sees_a_single_sample() -> None:
    sizes: list[int] = []

    def worker(job: Job) -> None:
        model = nn.Sequential(nn.Linear(8, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        loader = ht.DistributedLoader(data(97), BATCH, job)
        for index, (x, y) in enumerate(loader):
            is_last = index == len(loader) - 1
            sizes.append(len(x))
            optimizer.zero_grad()
            loss(model, x, y).backward()
            optimizer.step()

        assert is_last

    run_ranks(worker, num_workers=3, config=CONFIG)
    assert (sum(sizes), min(sizes)) == (97, 4)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "hybrid", "async"])
@pytest.mark.parametrize("heterogeneous", [False, True])
def test_schedules_and_limits_end_together_at_any_speeds(mode: str, heterogeneous: bool) -> None:
    """One worker is four times as fast; ten batches and a tail of one an epoch."""

    def worker(job: Job) -> tuple[int, float]:
        model = Net()
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.05), model, job)
        loader = ht.DistributedLoader(data(10 * BATCH + 1), BATCH, job)
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, epochs=5, steps_per_epoch=len(loader))
        num_steps = 0
        while num_steps < 50:
            for x, y in loader:
                optimizer.zero_grad()
                loss(model, x, y).backward()
                optimizer.step()
                schedule.step()
                num_steps += 1
                if num_steps == 50:
                    break
        job.finish()
        return num_steps, schedule.get_last_lr()[0]

    speeds = EmulateConfig(speeds=(4.0, 1.0, 1.0), sample_s=0.0005)
    config = RunConfig(sync_mode=mode, heterogeneous=heterogeneous, sync_group_size=1, emulate=speeds)
    results = run_ranks(worker, num_workers=3, config=config).results
    assert results == [(50, results[0][1])] * 3


def test_workers_that_were_seeded_alike_draw_different_numbers_in_training_only() -> None:
    """The threads of a test share their generators, so this is one worker after the other."""
    drawn, after = [], []
    for worker in (0, 1, 2):
        torch.manual_seed(1), np.random.seed(1), random.seed(1)
        noise = WorkerRng(worker)
        drawn.append((torch.rand(1).item(), np.random.rand(), random.random()))
        torch.rand(worker)
        noise.resync()
        after.append((torch.rand(1).item(), np.random.rand(), random.random()))
    torch.manual_seed(1), np.random.seed(1), random.seed(1)
    plain = torch.rand(1).item(), np.random.rand(), random.random()
    assert drawn[0] == plain
    assert all(len(set(numbers)) == 3 for numbers in zip(*drawn, strict=True))
    assert after[0] == after[1] == after[2] != plain
    state = torch.get_rng_state()
    WorkerRng(1).rewind()
    assert torch.equal(torch.get_rng_state(), state)


def test_a_model_may_be_copied_and_saved_whole_or_in_part_while_it_trains() -> None:
    def worker(job: Job) -> list[bytes]:
        model = Net()
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        files = []
        for x, y in ht.DistributedLoader(data(), BATCH, job):
            optimizer.zero_grad()
            loss(copy.deepcopy(model), x, y).backward()  # reaches the copy alone
            loss(model, x, y).backward()
            optimizer.step()
            files = []
            for part in (model, model.first.state_dict()):
                file = io.BytesIO()
                torch.save(part, file)
                files.append(file.getvalue())
        return files

    for whole, part in run_ranks(worker, num_workers=2, config=CONFIG).results:
        model = torch.load(io.BytesIO(whole), weights_only=False)
        loss(model, *data().tensors).backward()
        torch.testing.assert_close(torch.load(io.BytesIO(part)), dict(model.first.state_dict()))
        assert len(part) < len(whole) / 2


def test_a_model_may_be_trained_in_one_job_after_the_other() -> None:
    """As in a notebook where a cell runs again."""

    def train(*, alone: bool) -> list[torch.Tensor]:
        model, found = Net(), []
        for _ in range(3):
            optimizer: torch.optim.Optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
            with contextlib.nullcontext() if alone else hpcps.init() as job:
                loader = pooled()
                if job is not None:
                    optimizer = ht.DistributedOptimizer(optimizer, model, job)
                    loader = ht.DistributedLoader(data(), BATCH, job, shuffle=False)
                for x, y in loader:
                    optimizer.zero_grad()
                    loss(model, x, y).backward()
                    optimizer.step()
            found.append(nn.utils.parameters_to_vector(model.parameters()).detach().clone())
        return found

    torch.testing.assert_close(train(alone=False), train(alone=True))
