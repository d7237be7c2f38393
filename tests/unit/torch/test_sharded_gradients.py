"""Sharded gradients train like replicated ones, and reading one raises an error."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from ranks import run_ranks

import hpcps.torch as ht
from hpcps.core.config import CommConfig, RunConfig
from hpcps.errors import ConfigError, DataError
from hpcps.runtime.job import Job

CONFIG = RunConfig(comm=CommConfig(shard_bytes=1024))
Script = Callable[[torch.nn.Module, ht.DistributedOptimizer, torch.Tensor, int], None]


def train(kind: str, script: Script, *, num_workers: int, num_samples: int = 43, **options: float) -> torch.Tensor:
    """Parameters after two epochs; the last batch of each leaves workers without samples."""
    data = torch.randn(num_samples, 30, generator=torch.Generator().manual_seed(5))

    def worker(job: Job) -> torch.Tensor:
        generator = torch.Generator().manual_seed(0)  # ranks are threads: the global one would be shared
        model = torch.nn.Sequential(torch.nn.Linear(30, 40), torch.nn.Tanh(), torch.nn.Linear(40, 1))
        model.extra = torch.nn.Parameter(torch.ones(3))  # nobody has a gradient for it
        for param in model.parameters():
            param.data = 0.3 * torch.randn(param.shape, generator=generator)
        wrapped = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        optimizer = ht.DistributedOptimizer(wrapped, model, job, gradients=kind, **options)  # type: ignore[arg-type]
        loader = ht.DistributedLoader(torch.utils.data.TensorDataset(data), global_batch=14, job=job)
        for epoch in job.epochs(2):
            for step, (x,) in enumerate(loader):
                script(model, optimizer, x, 10 * epoch + step)
        return torch.cat([param.detach().reshape(-1) for param in model.parameters()])

    return run_ranks(worker, num_workers=num_workers, num_servers=2, config=CONFIG).results[0]


def plain(model: torch.nn.Module, optimizer: ht.DistributedOptimizer, x: torch.Tensor, step: int) -> None:
    optimizer.zero_grad()
    (model(x) ** 2).mean().backward()
    optimizer.step()


def clipping(model: torch.nn.Module, optimizer: ht.DistributedOptimizer, x: torch.Tensor, step: int) -> None:
    optimizer.zero_grad()
    (30 * model(x) ** 2).mean().backward()
    assert optimizer.clip_grad_norm_(0.5) > 0.5
    assert optimizer.clip_grad_norm_(0.6) == pytest.approx(0.5, rel=1e-4), "it is clipped by now"
    optimizer.step()


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [1, 2, 3])
@pytest.mark.parametrize("max_grad_norm", [None, 0.3])
def test_training_equals_that_with_replicated_gradients(num_workers: int, max_grad_norm: float | None) -> None:
    replicated, sharded = (
        train(kind, plain, num_workers=num_workers, max_grad_norm=max_grad_norm)  # type: ignore[arg-type]
        for kind in ("whole", "owned")
    )
    assert torch.isfinite(sharded).all()
    torch.testing.assert_close(sharded, replicated, rtol=1e-5, atol=1e-6)
    assert max_grad_norm is None or not torch.allclose(replicated, train("whole", plain, num_workers=num_workers))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["whole", "owned"])
def test_gradients_may_be_cleared_before_or_after_a_step(kind: str) -> None:
    def late(model: torch.nn.Module, optimizer: ht.DistributedOptimizer, x: torch.Tensor, step: int) -> None:
        (model(x) ** 2).mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    torch.testing.assert_close(train(kind, late, num_workers=3), train(kind, plain, num_workers=3))


def test_the_model_may_clear_them_in_place() -> None:
    def clearing(model: torch.nn.Module, optimizer: ht.DistributedOptimizer, x: torch.Tensor, step: int) -> None:
        model.zero_grad(set_to_none=False)
        (model(x) ** 2).mean().backward()
        optimizer.step()

    replicated, sharded = (train(kind, clearing, num_workers=2) for kind in ("whole", "owned"))
    torch.testing.assert_close(sharded, replicated, rtol=1e-5, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [1, 2])
def test_the_script_may_set_a_batch_weight(num_workers: int) -> None:
    def weighing(model: torch.nn.Module, optimizer: ht.DistributedOptimizer, x: torch.Tensor, step: int) -> None:
        optimizer.zero_grad()
        optimizer.set_batch_weight(float(x[:, 0].abs().sum()))
        (model(x) ** 2).mean().backward()
        optimizer.step()

    replicated, sharded = (
        train(kind, weighing, num_workers=num_workers, num_samples=42) for kind in ("whole", "owned")
    )
    torch.testing.assert_close(sharded, replicated, rtol=1e-5, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [1, 2])
def test_clipping_by_the_optimizer_sees_all_of_it(num_workers: int) -> None:
    replicated, sharded = (
        train(kind, clipping, num_workers=num_workers, num_samples=42) for kind in ("whole", "owned")
    )
    torch.testing.assert_close(sharded, replicated, rtol=1e-5, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["whole", "owned"])
@pytest.mark.parametrize("forgets_late", [False, True])
@pytest.mark.parametrize("dropped", [None, 3, 13])
def test_a_worker_without_samples_follows_the_decision_of_the_others(
    kind: str, dropped: int | None, forgets_late: bool
) -> None:
    """The last batch of an epoch has one sample for three workers; its step may be clipped, or not count at all."""

    def scaling(num_workers: int) -> torch.Tensor:
        scalers: dict[int, torch.amp.GradScaler] = {}  # the ranks are threads here, and each has its own

        def script(model: torch.nn.Module, optimizer: ht.DistributedOptimizer, x: torch.Tensor, step: int) -> None:
            scaler = scalers.setdefault(id(model), torch.amp.GradScaler("cpu", init_scale=8.0))
            if not forgets_late:
                optimizer.zero_grad()
            loss = (30 * model(x) ** 2).mean()
            (loss * float("inf") if step == dropped else loss * 8.0).backward()
            scaler.scale(torch.ones(1))  # every worker's scale stays 8
            scaler.unscale_(optimizer)
            optimizer.clip_grad_norm_(0.5)
            if step != dropped:
                optimizer.step()
            if forgets_late:
                optimizer.zero_grad()
            scaler._per_optimizer_states.clear()

        return train(kind, script, num_workers=num_workers)

    alone, together = scaling(1), scaling(3)
    assert torch.isfinite(together).all()
    torch.testing.assert_close(together, alone, rtol=1e-5, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [1, 2])
def test_a_scaler_unscales_and_skips_as_with_replicated_gradients(num_workers: int) -> None:
    def scaling(kind: str) -> tuple[torch.Tensor, list[float]]:
        scales = []
        scalers: dict[int, torch.amp.GradScaler] = {}

        def script(model: torch.nn.Module, optimizer: ht.DistributedOptimizer, x: torch.Tensor, step: int) -> None:
            scaler = scalers.setdefault(id(model), torch.amp.GradScaler("cpu", init_scale=1024.0))
            optimizer.zero_grad()
            loss = (model(x) ** 2).mean()
            scaler.scale(loss * float("inf") if step == 1 else loss).backward()
            scaler.unscale_(optimizer)
            optimizer.clip_grad_norm_(0.5)
            scaler.step(optimizer)
            scaler.update()
            scales.append(scaler.get_scale())

        return train(kind, script, num_workers=num_workers, num_samples=42), scales

    (replicated, expected), (sharded, scales) = scaling("whole"), scaling("owned")
    assert scales == expected and min(scales) == 512.0
    torch.testing.assert_close(sharded, replicated, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("num_workers", [1, 2])
def test_reading_a_sharded_gradient_is_an_error(num_workers: int) -> None:
    def reading(model: torch.nn.Module, optimizer: ht.DistributedOptimizer, x: torch.Tensor, step: int) -> None:
        optimizer.zero_grad()
        (model(x) ** 2).mean().backward()
        gradient = model[0].weight.grad  # type: ignore[index]
        assert gradient.shape == (40, 30) and "ShardedGradient" in repr(gradient)
        for read in (
            lambda: gradient.norm(),
            lambda: gradient + 1,
            lambda: torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0),
            lambda: model(x).sum().backward(),
        ):
            with pytest.raises(DataError, match=r"cannot (use p.grad in|run a second backward)"):
                read()
        model.zero_grad()
        optimizer.step()

    train("owned", reading, num_workers=num_workers, num_samples=14)


def test_an_unknown_value_of_gradients_is_refused() -> None:
    with pytest.raises(ConfigError, match="cannot use gradients='half'; need 'replicated' or 'sharded'"):
        train("half", plain, num_workers=1)
