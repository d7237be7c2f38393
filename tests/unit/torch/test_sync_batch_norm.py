"""``SyncBatchNorm`` over uneven batches equals ``BatchNorm`` of one process on the pooled batch."""

from __future__ import annotations

import contextlib
import copy
import pickle
from collections.abc import Callable
from typing import Any

import pytest
import torch
from ranks import run_ranks
from scripted_groups import cycle, follow
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.config import CapacityConfig, RunConfig
from hpcps.errors import DataError, HpcpsError
from hpcps.runtime.job import Job

BATCH = 12
UNEVEN = RunConfig(heterogeneous=True, capacity=CapacityConfig(prior=(3.0, 2.0, 1.0), warmup_steps=1000))
_DRAW = torch.Generator().manual_seed(2)
X = 3 + torch.randn(3 * BATCH, 2, 5, generator=_DRAW, dtype=torch.float64)
Y = torch.randint(3, (len(X),), generator=_DRAW)
WEIGHTS = torch.tensor([1.0, 10.0, 0.5], dtype=torch.float64)
MODEL = nn.Sequential(
    nn.BatchNorm1d(2, affine=False, momentum=None),
    nn.Conv1d(2, 4, 3),
    nn.BatchNorm1d(4),
    nn.Tanh(),
    nn.Flatten(),
    nn.Linear(12, 6),
    nn.BatchNorm1d(6, track_running_stats=False),
    nn.Linear(6, 3),
).double()
for _param in MODEL.parameters():
    _param.data = torch.randn(_param.shape, generator=_DRAW, dtype=torch.float64)

Backward = Callable[[Any, Any, nn.Module, torch.Tensor, torch.Tensor], object]


def mean(job: Job | None, optimizer: Any, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> None:
    cross_entropy(model(x), y).backward()


def declared(job: Job | None, optimizer: Any, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> None:
    loss = cross_entropy(model(x), y, weight=WEIGHTS)
    if job is not None:
        optimizer.set_batch_weight(float(WEIGHTS[y].sum()))
    loss.backward()


def scaled(job: Job | None, optimizer: Any, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> None:
    (job.backward if job else torch.Tensor.backward)(cross_entropy(model(x), y))


def twice(job: Job | None, optimizer: Any, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> None:
    with optimizer.no_sync() if job else contextlib.nullcontext():
        cross_entropy(model(x), y).backward()
    cross_entropy(model(-x), y).backward()


BACKWARDS: dict[str, Backward] = {
    "mean": mean,
    "class weights": lambda job, _, m, x, y: cross_entropy(m(x), y, weight=WEIGHTS).backward(),
    "sum": lambda job, _, m, x, y: cross_entropy(m(x), y, reduction="sum").backward(),
    "set_batch_weight": declared,
    "loss scale of one worker": scaled,
    "accumulation": twice,
    "checkpoint": lambda job, _, m, x, y: cross_entropy(checkpoint(m, x, use_reentrant=False), y).backward(),
}


def wrap(job: Job | None, model: nn.Module = MODEL) -> tuple[nn.Module, Any]:
    model = copy.deepcopy(model)
    if job is None:
        return model, torch.optim.SGD(model.parameters(), lr=0.05)
    model = nn.SyncBatchNorm.convert_sync_batchnorm(model)
    return model, ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.05), model, job)


def train(job: Job | None, backward: Backward = mean, *, batch: int = BATCH, num_samples: int = len(X)) -> Any:
    model, optimizer = wrap(job)
    x, y = (each[torch.arange(num_samples) % len(X)] for each in (X, Y))
    pooled = zip(x.split(batch), y.split(batch), strict=True)
    for inputs in ht.DistributedLoader(TensorDataset(x, y), batch, job, shuffle=False) if job else pooled:
        optimizer.zero_grad()
        backward(job, optimizer, model, *inputs)
        if model[1].weight.grad is not None:
            optimizer.step()
    if job is not None:
        job.finish()
    return copy.deepcopy(model.state_dict())


def assert_exact(backward: Backward, config: RunConfig = UNEVEN, **options: Any) -> None:
    expected = train(None, backward, **options)
    for found in run_ranks(lambda job: train(job, backward, **options), num_workers=3, config=config).results:
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("name", BACKWARDS)
@pytest.mark.usefixtures("both_places")
def test_parameters_and_statistics_are_those_of_one_process(name: str) -> None:
    precision = ("fp32", "fp16", "fp32") if BACKWARDS[name] is scaled else ()
    assert_exact(BACKWARDS[name], UNEVEN.replace(precision=precision))


def test_filler_samples_do_not_count() -> None:
    assert_exact(mean, num_samples=4)


def test_all_workers_may_skip_a_batch_after_forward() -> None:
    def backward(job: Job | None, optimizer: Any, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> None:
        loss, has_first = cross_entropy(model(x), y), torch.equal(x[0], X[BATCH])
        if not (job.any(has_first) if job else has_first):
            loss.backward()

    assert_exact(backward)


@pytest.mark.slow
@pytest.mark.parametrize("skipped", ["forward", "backward", "backward, but steps"])
@pytest.mark.parametrize("first", [0, 2 * BATCH])
def test_a_batch_that_one_worker_skips_is_an_error(skipped: str, first: int) -> None:
    def backward(job: Job, optimizer: Any, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> None:
        if not torch.equal(x[0], X[first]):
            mean(job, optimizer, model, x, y)
        elif skipped != "forward":
            model(x)
            if "steps" in skipped:
                optimizer.step()

    with pytest.raises(DataError, match=r"cannot synchronize SyncBatchNorm .* job\.any"):
        run_ranks(lambda job: train(job, backward), num_workers=3, config=UNEVEN)


def test_one_worker_may_evaluate_in_training_mode_without_gradients() -> None:
    def worker(job: Job) -> None:
        model, optimizer = wrap(job)
        for x, y in ht.DistributedLoader(TensorDataset(X, Y), len(X), job):
            mean(job, optimizer, model, x, y)
            optimizer.step()
        if job.is_first:
            with torch.no_grad():
                model(X)

    run_ranks(worker, num_workers=2)


def test_a_forward_pass_of_one_worker_outside_a_loop_is_an_error() -> None:
    def worker(job: Job) -> None:
        model, _ = wrap(job)
        if job.is_first:
            model(X)

    with pytest.raises(HpcpsError, match="runs SyncBatchNorm in training mode"):
        run_ranks(worker, num_workers=2)


class NormAndTanh(nn.SyncBatchNorm):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x).tanh()


def test_a_subclass_keeps_its_forward_and_a_copy_is_plain() -> None:
    def worker(job: Job) -> tuple[Any, ...]:
        layer, other = NormAndTanh(2).double(), nn.Linear(1, 1)
        ht.DistributedOptimizer(torch.optim.SGD(layer.parameters(), lr=0.1), layer, job)
        ht.DistributedOptimizer(torch.optim.SGD(other.parameters(), lr=0.1), other, job)
        pickled = pickle.dumps(layer)
        assert b"hpcps" not in pickled
        for each in (copy.deepcopy(layer), pickle.loads(pickled)) if job.is_first else ():
            torch.testing.assert_close(each(X), NormAndTanh(2).double()(X))
            assert (each.num_batches_tracked, layer.num_batches_tracked) == (1, 0)
        return layer, layer(X[:7] if job.is_first else X[7:])

    (layer, first), (_, second) = run_ranks(worker, num_workers=2).results
    torch.testing.assert_close(torch.cat([first, second]), NormAndTanh(2).double()(X))
    assert "forward" not in vars(layer)


def test_bfloat16_activations_keep_their_dtype() -> None:
    def outputs(job: Job | None) -> tuple[torch.Tensor, torch.Tensor]:
        layer, _ = wrap(job, nn.BatchNorm1d(2))
        x = X.bfloat16().chunk(2)[job.worker_index].requires_grad_() if job else X.bfloat16().requires_grad_()
        output = layer(x)
        return output[:18], torch.autograd.grad(output.float().pow(3).sum(), x)[0][:18]

    torch.testing.assert_close(run_ranks(outputs, num_workers=2).results[0], outputs(None), rtol=0.03, atol=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["hybrid", "async"])
def test_several_groups_say_once_whose_statistics_they_use(
    mode: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    follow(monkeypatch, cycle([[[1, 2], [3]], [[1], [2, 3]]] if mode == "hybrid" else [[[1], [2], [3]]]), every=1)
    config = UNEVEN.replace(sync_mode=mode)
    # Groups form once all workers are timed, and two batches later.
    results = run_ranks(lambda job: train(job, batch=6, num_samples=4 * len(X)), num_workers=3, config=config).results
    torch.testing.assert_close(results[0], results[2])
    assert caplog.text.count("the statistics of each group's batch") == 1
