"""Sync training with uneven local batch sizes matches a single process that trains on the global batches.

The match is not bitwise: workers sum a batch's gradient in parts, so float32 gradients differ by rounding. SGD passes
that error on unchanged. Adam divides by the root of the second moment, which amplifies the rounding of a near-zero
gradient up to a fraction of the learning rate. The tolerances are therefore 1e-5 for SGD and 1e-4 for Adam variants in
float32. In float64 the noise is 1e9 times smaller, and both meet 1e-9.
"""

from __future__ import annotations

import pytest
import torch
from pooled_training import (
    BATCH,
    EPOCHS,
    UNEVEN,
    Optimizers,
    adam,
    alone,
    dataset,
    difference,
    mlp,
    sgd,
    snapshot,
    square,
    trained,
)
from ranks import run_ranks
from torch import nn

import hpcps
import hpcps.torch as ht
from hpcps.errors import ConfigError, DataError, PlanMismatchError
from hpcps.runtime.job import Job

pytestmark = pytest.mark.usefixtures("both_places")


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    """Two parameter groups: biases without decay and with a rate of their own."""
    weights = [param for param in model.parameters() if param.dim() > 1]
    biases = [param for param in model.parameters() if param.dim() <= 1]
    return torch.optim.AdamW(
        [{"params": weights, "weight_decay": 0.1}, {"params": biases, "weight_decay": 0.0, "lr": 3e-3}], lr=1e-3
    )


OPTIMIZERS = {"sgd": sgd, "adam": adam, "adamw": adamw}
TOLERANCES = {
    ("sgd", torch.float32): 1e-5,
    ("adam", torch.float32): 1e-4,
    ("adamw", torch.float32): 1e-4,
    ("sgd", torch.float64): 1e-9,
    ("adam", torch.float64): 1e-9,
    ("adamw", torch.float64): 1e-9,
}


# --- the promise -----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Detected call of .lr_scheduler.step")
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64], ids=["float32", "float64"])
@pytest.mark.parametrize("name", sorted(OPTIMIZERS))
@pytest.mark.parametrize("num_servers", [1, 2])
@pytest.mark.parametrize("num_workers", [1, 2, 4])
def test_fifty_steps_equal_one_process(num_workers: int, num_servers: int, name: str, dtype: torch.dtype) -> None:
    """The scheduler hangs on the wrapper; on the wrapped optimizer, torch warns that its step was not called."""
    attach = "wrapped" if name == "adamw" and num_servers == 2 else "wrapper"
    data = dataset(dtype)

    def worker(job: Job) -> tuple[list[torch.Tensor], list[int]]:
        model = mlp(dtype)
        wrapped = OPTIMIZERS[name](model)
        optimizer = ht.DistributedOptimizer(wrapped, model, job)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer if attach == "wrapper" else wrapped, 20, gamma=0.5)
        loader = ht.DistributedLoader(data, BATCH, job)
        sizes = []
        for _ in job.epochs(EPOCHS):
            for x, y in loader:
                sizes.append(len(x))
                optimizer.zero_grad()
                square(model, x, y).backward()
                optimizer.step()
                scheduler.step()
        return snapshot(model), sizes

    outcome = run_ranks(worker, num_workers=num_workers, num_servers=num_servers, config=UNEVEN[num_workers])
    model = mlp(dtype)
    optimizer = OPTIMIZERS[name](model)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 20, gamma=0.5)
    expected = alone(model, optimizer, data, after_step=scheduler.step)
    for params, _ in outcome.results:
        assert difference(params, expected) <= TOLERANCES[name, dtype]
    for params, _ in outcome.results[1:]:
        assert difference(params, outcome.results[0][0]) == 0.0
    first_sizes = [sizes[0] for _, sizes in outcome.results]
    assert sum(first_sizes) == BATCH
    if num_workers > 1:
        assert max(first_sizes) >= 2 * min(first_sizes), (
            "the local batch sizes must be uneven, or this test shows nothing"
        )
    on_workers = outcome.of_event("optimizer")[0]["on"] == "workers"
    assert all((stats.num_pushes >= 50) != on_workers for stats in outcome.stats), "every server must hold a shard"
    assert all(stats.staleness_max == 0 and stats.num_refused == 0 for stats in outcome.stats)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(OPTIMIZERS))
def test_a_world_of_one_equals_plain_torch_bit_for_bit(name: str) -> None:
    data = dataset()
    with hpcps.init(seed=5) as job:
        params = trained(mlp, OPTIMIZERS[name], data)(job)
    model = mlp()
    assert difference(params, alone(model, OPTIMIZERS[name](model), data)) == 0.0


def test_a_learning_rate_set_by_a_scheduler_is_the_one_the_servers_use() -> None:
    """Plain SGD on a loss whose gradient is 1: each step moves the parameter by exactly its rate."""
    rates = [1.0, 1.0, 0.5, 0.5, 0.25]
    data = torch.utils.data.TensorDataset(torch.ones(20, 1), torch.zeros(20, 1))

    def worker(job: Job) -> list[float]:
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, gamma=0.5)
        moved = []
        for x, _ in ht.DistributedLoader(data, 4, job):
            before = model.weight.item()
            optimizer.zero_grad()
            model(x).mean().backward()
            optimizer.step()
            scheduler.step()
            moved.append(before - model.weight.item())
        return moved

    for moved in run_ranks(worker, num_workers=2, num_servers=2).results:
        assert moved == rates


def test_a_scheduler_keeps_its_pace_where_a_worker_has_no_samples_in_a_batch() -> None:
    """Tails of 2 leave two of four workers out, whose scripts still count the same steps.

    In float64 there are four shards, so that each worker pushes one with the rate that it knows.
    """
    data = dataset(torch.float64, num_samples=34)
    steps: dict[int, int] = {}

    def worker(job: Job) -> list[torch.Tensor]:
        model = mlp(torch.float64)
        optimizer = ht.DistributedOptimizer(sgd(model), model, job)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, gamma=0.5)
        loader = ht.DistributedLoader(data, BATCH, job)
        for _ in job.epochs(3):
            for x, y in loader:
                optimizer.zero_grad()
                square(model, x, y).backward()
                optimizer.step()
                scheduler.step()
                steps[job.rank] = steps.get(job.rank, 0) + 1
        return snapshot(model)

    outcome = run_ranks(worker, num_workers=4, num_servers=2, config=UNEVEN[4])
    assert sorted(steps.values()) == [9, 9, 9, 9]
    model = mlp(torch.float64)
    optimizer = sgd(model)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, gamma=0.5)
    expected = alone(model, optimizer, data, epochs=3, after_step=scheduler.step)
    for params in outcome.results:
        assert difference(params, expected) <= 1e-9


# --- refusals ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("make", "error", "match"),
    [
        (lambda m: torch.optim.LBFGS(m.parameters()), ConfigError, "cannot run torch.optim.lbfgs.LBFGS on servers"),
        (lambda m: torch.optim.Adam(m.parameters(), capturable=True), ConfigError, "group 0 has capturable=True"),
    ],
)
@pytest.mark.usefixtures("on_servers")
def test_optimizers_that_servers_cannot_run_are_refused(make: Optimizers, error: type[Exception], match: str) -> None:
    def worker(job: Job) -> None:
        model = mlp()
        ht.DistributedOptimizer(make(model), model, job)

    with pytest.raises(error, match=match):
        run_ranks(worker, num_workers=1)


def test_workers_with_different_models_or_rates_are_refused() -> None:
    def worker(job: Job) -> None:
        model = mlp()
        ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1 * job.rank), model, job)

    with pytest.raises(PlanMismatchError, match="cannot start training: rank 2 has shard layout .*, rank 1 has"):
        run_ranks(worker, num_workers=2)


@pytest.mark.parametrize("weight", [-1.0, float("nan"), float("inf")])
def test_batch_weights_out_of_range_are_refused(weight: float) -> None:
    def worker(job: Job) -> None:
        model = mlp()
        ht.DistributedOptimizer(sgd(model), model, job).set_batch_weight(weight)

    with pytest.raises(DataError, match="cannot weigh a batch by"):
        run_ranks(worker, num_workers=1)


def test_datasets_of_different_length_are_refused() -> None:
    def worker(job: Job) -> None:
        model = mlp()
        ht.DistributedOptimizer(sgd(model), model, job)
        for _ in ht.DistributedLoader(dataset(num_samples=20 + job.rank), 4, job):
            break

    with pytest.raises(DataError, match="cannot split the batches of loader 0: rank . has .* samples"):
        run_ranks(worker, num_workers=2)
