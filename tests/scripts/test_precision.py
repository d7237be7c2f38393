"""Workers that compute in different precisions, and gradients that overflow."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from ranks import run_ranks, seeded
from torch import nn
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.config import RunConfig
from hpcps.engine.device.precision import Precision, choose_precision
from hpcps.errors import ConfigError, DataError
from hpcps.runtime.job import Job

pytestmark = pytest.mark.usefixtures("both_places")

CLASSES = ("bf16", "fp16", "fp32")
NUM_SAMPLES, BATCH = 480, 24


def classified() -> TensorDataset:
    """Points, and which of four quadrants each is in."""
    generator = torch.Generator().manual_seed(3)
    x = torch.randn(NUM_SAMPLES, 2, generator=generator)
    return TensorDataset(x, 2 * (x[:, 0] > 0).long() + (x[:, 1] > 0).long())


def net() -> nn.Module:
    with seeded(1):
        return nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 4))


def train(job: Job) -> tuple[float, int]:
    model, data = net(), classified()
    optimizer = ht.DistributedOptimizer(torch.optim.Adam(model.parameters(), lr=0.01), model, job)
    loader = ht.DistributedLoader(data, BATCH, job)
    dtypes = set()
    for _ in job.epochs(4):
        for x, y in loader:
            optimizer.zero_grad()
            with job.autocast():
                logits = model(x)
                loss = nn.functional.cross_entropy(logits, y)
            dtypes.add(logits.dtype)
            job.backward(loss)
            optimizer.step()
    assert dtypes == {{"bf16": torch.bfloat16, "fp16": torch.float16}.get(precision_of(job), torch.float32)}
    x, y = data.tensors
    return nn.functional.cross_entropy(model(x), y).item(), job.num_steps


def precision_of(job: Job) -> str:
    chosen = job.loop.config.precision
    return chosen[job.worker_index] if chosen else "fp32"


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "hybrid", "async"])
def test_workers_of_three_precisions_train_as_those_of_one(mode: str) -> None:
    found = {}
    for precision in ((), CLASSES):
        config = RunConfig(precision=precision, sync_mode=mode, heterogeneous=mode != "sync")
        results = run_ranks(train, num_workers=3, config=config).results
        assert len(set(results)) == 1
        found[precision], num_steps = results[0]
        assert num_steps == 4 * NUM_SAMPLES // BATCH
    assert max(found.values()) < 0.25  # it begins at 1.4
    assert mode != "sync" or found[CLASSES] == pytest.approx(found[()], abs=0.01)


@pytest.mark.parametrize(("num_workers", "moved"), [(1, [0.0, -1.0]), (3, [-1.0, -2.0])])
def test_an_overflow_is_discarded_on_that_worker_alone(num_workers: int, moved: list[float]) -> None:
    """The first gradient of the first worker is 65,536 x 1.5, which float16 does not hold, the second half of it."""

    def worker(job: Job) -> list[float]:
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model, job, loss="mean")
        seen = []
        for (x,) in ht.DistributedLoader(TensorDataset(torch.ones(12, 1)), 6, job):
            with job.autocast():
                y = model(x)
            factor = 1.5 if job.is_first else 1.0
            job.backward((factor * y.float().flatten()[:1]).sum() / factor)
            assert model.weight.grad is not None and model.weight.grad.isfinite().all()
            optimizer.step()
            optimizer.zero_grad()
            seen.append(model.weight.item())
        return seen

    config = RunConfig(precision=("fp16", "fp32", "fp32")[:num_workers])
    for seen in run_ranks(worker, num_workers=num_workers, config=config).results:
        assert seen == pytest.approx(moved)


@pytest.mark.parametrize("num_workers", [1, 2])
@pytest.mark.parametrize("precision", ["fp32", "fp16"])
def test_gradients_add_up_in_every_precision(precision: str, num_workers: int) -> None:
    def worker(job: Job) -> float:
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model, job)
        with torch.no_grad(), job.autocast():
            model(torch.ones(2, 1))
        for (x,) in ht.DistributedLoader(TensorDataset(torch.ones(8, 1)), 4, job):
            for factor in (0.25, 0.125):
                with job.autocast():
                    loss = factor * model(x).float().mean()
                job.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
        return model.weight.item()

    found = run_ranks(worker, num_workers=num_workers, config=RunConfig(precision=(precision,))).results
    assert found == pytest.approx([-0.75] * num_workers)


def test_the_loss_scale_falls_grows_and_resumes() -> None:
    precision = Precision("fp16", torch.device("cpu"), "")
    assert [precision.update_scale(is_finite=False) for _ in range(17)] == [True] * 16 + [False]
    assert precision.scale == 1
    assert not any(precision.update_scale(is_finite=True) for _ in range(2500))
    later, other = (Precision(name, torch.device("cpu"), "") for name in ("fp16", "bf16"))
    later.resume_from(precision.save())
    assert (later.scale, later.save()) == (2, precision.save())
    other.resume_from(precision.save())
    assert (other.scale, other.save()) == (1, [])


def test_plain_training_may_evaluate_in_another_precision() -> None:
    def worker(job: Job) -> None:
        model = nn.Linear(1, 1)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model, job)
        for (x,) in ht.DistributedLoader(TensorDataset(torch.ones(8, 1)), 4, job):
            model(x).mean().backward()
            optimizer.step()
            with torch.no_grad(), job.autocast():
                model(x)

    run_ranks(worker, num_workers=1)


def test_a_gradient_that_is_infinite_without_scaling_is_detected() -> None:
    """At a scale of 1 there is nothing left to halve."""

    def worker(job: Job) -> bool:
        model = nn.Linear(1, 1)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model, job)
        for (x,) in ht.DistributedLoader(TensorDataset(torch.ones(40, 1)), 2, job):
            with job.autocast():
                loss = model(x).float().mean() * float("inf")
            job.backward(loss)
            optimizer.step()
        return bool(model.weight.isfinite().all())

    assert run_ranks(worker, num_workers=1, config=RunConfig(precision=("fp16",))).results == [False]


@pytest.mark.parametrize("precision", ["fp32", "fp16"])
def test_a_loss_that_nobody_scales_is_an_error_on_every_device(precision: str) -> None:
    def worker(job: Job) -> None:
        model = nn.Linear(1, 1)
        ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model, job)
        with job.autocast():
            loss = model(torch.ones(2, 1)).mean()
        loss.backward()

    with pytest.raises(DataError, match=r"write job\.backward\(loss\) for loss\.backward\(\)"):
        run_ranks(worker, num_workers=1, config=RunConfig(precision=(precision,)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("device", "capability", "hip", "expected"),
    [
        ("cuda:0", (9, 0), None, torch.bfloat16),
        ("cuda:0", (8, 0), None, torch.bfloat16),
        ("cuda:0", (7, 0), None, torch.float16),
        ("cuda:0", (6, 1), None, torch.float32),
        ("cuda:0", (9, 4), "6.2", torch.bfloat16),
        ("xpu:0", (0, 0), None, torch.bfloat16),
        ("cpu", (0, 0), None, torch.float32),
    ],
)
def test_a_device_computes_in_its_fastest_precision(
    monkeypatch: pytest.MonkeyPatch, device: str, capability: tuple[int, int], hip: str | None, expected: torch.dtype
) -> None:
    gpu = SimpleNamespace(get_device_name=lambda _: "a card", get_device_capability=lambda _: capability)
    monkeypatch.setattr("hpcps.engine.device.precision.accelerator", lambda _: gpu)
    monkeypatch.setattr("torch.version.hip", hip)
    assert choose_precision((), torch.device(device), worker=0, num_workers=1).dtype is expected


def test_precisions_that_fit_no_job_are_refused() -> None:
    with pytest.raises(ConfigError, match="precision: got .*int8.* need bf16, fp16 or fp32"):
        RunConfig(precision=("int8",))
    with pytest.raises(ConfigError, match="got 2 for 3 workers, need one, or one per worker"):
        run_ranks(train, num_workers=3, config=RunConfig(precision=("fp32", "bf16")))
    with pytest.raises(ConfigError, match=r"cannot use job\.autocast: there is no DistributedOptimizer yet"):
        run_ranks(lambda job: job.autocast(), num_workers=1)
