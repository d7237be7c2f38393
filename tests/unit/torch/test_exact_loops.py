"""Accumulation, clipping, batch weights and buffers give the result of a single process."""

from __future__ import annotations

import pytest
import torch
from pooled_training import (
    BATCH,
    UNEVEN,
    alike,
    alone,
    dataset,
    difference,
    mlp,
    pooled,
    sgd,
    snapshot,
    square,
    trained,
)
from ranks import run_ranks, seeded
from torch import nn

import hpcps.torch as ht
from hpcps.core.config import DataConfig
from hpcps.runtime.job import Job

pytestmark = pytest.mark.usefixtures("both_places")


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [1, 2])
@pytest.mark.parametrize("set_to_none", [True, False])
def test_accumulation_equals_the_larger_batch(num_workers: int, set_to_none: bool) -> None:
    """Gradients add up as in plain torch, so the script divides its loss by the number of batches."""
    data = dataset(num_samples=96)

    def worker(job: Job) -> list[torch.Tensor]:
        model = mlp()
        optimizer = ht.DistributedOptimizer(sgd(model), model, job)
        loader = ht.DistributedLoader(data, BATCH, job)
        for _ in job.epochs(2):
            for count, (x, y) in enumerate(loader):
                if count % 3 < 2:
                    if count % 3 == 0:
                        optimizer.zero_grad(set_to_none=set_to_none)
                    with optimizer.no_sync():
                        (square(model, x, y) / 3).backward()
                else:
                    (square(model, x, y) / 3).backward()
                    optimizer.step()
        return snapshot(model)

    outcome = run_ranks(worker, num_workers=num_workers, num_servers=2, config=UNEVEN[num_workers])
    model = mlp()
    expected = alone(model, sgd(model), data, batch=3 * BATCH)
    for params in outcome.results:
        assert difference(params, expected) <= 1e-5


@pytest.mark.parametrize("how", ["argument", "method"])
def test_clipping_uses_the_norm_of_the_pooled_gradient(how: str) -> None:
    data = dataset(num_samples=96)
    norms: list[float] = []

    def worker(job: Job) -> list[torch.Tensor]:
        model = mlp()
        optimizer = ht.DistributedOptimizer(sgd(model), model, job, max_grad_norm=0.2 if how == "argument" else None)
        for x, y in ht.DistributedLoader(data, BATCH, job):
            optimizer.zero_grad()
            square(model, x, y).backward()
            if how == "method":
                norm = optimizer.clip_grad_norm_(0.2)
                if job.is_first:
                    norms.append(float(norm))
            optimizer.step()
        return snapshot(model)

    outcome = run_ranks(worker, num_workers=2, num_servers=2, config=UNEVEN[2])
    model = mlp()
    plain_norms: list[float] = []

    def clip() -> None:
        plain_norms.append(float(torch.nn.utils.clip_grad_norm_(model.parameters(), 0.2)))

    expected = alone(model, sgd(model), data, epochs=1, before_step=clip)
    assert max(plain_norms) > 0.2, "nothing was clipped: this test shows nothing"
    assert difference(outcome.results[0], expected) <= 1e-5
    if how == "method":
        assert norms == pytest.approx(plain_norms, rel=1e-5)


def test_a_gradient_that_the_script_changes_is_the_one_that_is_pushed() -> None:
    data = dataset(num_samples=48)

    def worker(job: Job) -> list[torch.Tensor]:
        model = mlp()
        optimizer = ht.DistributedOptimizer(sgd(model), model, job)
        for x, y in ht.DistributedLoader(data, BATCH, job):
            optimizer.zero_grad()
            square(model, x, y).backward()
            for param in model.parameters():
                param.grad = param.grad * 0.5
            optimizer.step()
        return snapshot(model)

    outcome = run_ranks(worker, num_workers=2, num_servers=1, config=UNEVEN[2])
    model = mlp()
    expected = alone(model, sgd(model), data, epochs=1, loss=lambda m, x, y: 0.5 * square(m, x, y))
    assert difference(outcome.results[0], expected) <= 1e-6


def test_batch_weights_make_the_mean_over_tokens() -> None:
    """Each sample has its own number of valid tokens; the loss is the mean over a worker's tokens."""
    tokens = torch.arange(96) % 5 + 1.0
    base = dataset(num_samples=96)
    data = torch.utils.data.TensorDataset(torch.cat([base.tensors[0][:, :7], tokens[:, None]], 1), base.tensors[1])

    def by_token(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        weights = x[:, 7:]
        inputs = torch.cat([x[:, :7], torch.ones_like(weights)], 1)
        return (weights * (model(inputs) - y) ** 2).sum() / weights.sum()

    def worker(job: Job) -> list[torch.Tensor]:
        model = mlp()
        optimizer = ht.DistributedOptimizer(sgd(model), model, job)
        for x, y in ht.DistributedLoader(data, BATCH, job):
            optimizer.zero_grad()
            optimizer.set_batch_weight(float(x[:, 7].sum()))
            by_token(model, x, y).backward()
            optimizer.step()
        return snapshot(model)

    outcome = run_ranks(worker, num_workers=2, num_servers=2, config=UNEVEN[2])
    model = mlp()
    expected = alone(model, sgd(model), data, epochs=1, loss=by_token)
    assert difference(outcome.results[0], expected) <= 1e-5


@pytest.mark.slow
@pytest.mark.parametrize(("num_workers", "num_samples", "batch"), [(4, 33, 2), (4, 3, 16), (2, 17, 16), (4, 21, 5)])
@pytest.mark.parametrize("heterogeneous", [False, True])
def test_batches_smaller_than_the_workers_and_tails_of_one(
    num_workers: int, num_samples: int, batch: int, heterogeneous: bool
) -> None:
    data = dataset(num_samples=num_samples)
    config = UNEVEN[num_workers].replace(heterogeneous=heterogeneous)
    worker = trained(mlp, sgd, data, batch=batch)
    outcome = run_ranks(worker, num_workers=num_workers, num_servers=1, config=config)
    model = mlp()
    expected = alone(model, sgd(model), data, batch=batch)
    for params in outcome.results:
        assert difference(params, expected) <= 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("num_loading", [0, 2])
def test_dataloader_workers_give_the_same_samples(num_loading: int) -> None:
    data = dataset(num_samples=50)

    class Rows(torch.utils.data.Dataset):
        def __len__(self) -> int:
            return 50

        def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
            return data.tensors[0][index], data.tensors[1][index]

    def worker(job: Job) -> list[torch.Tensor]:
        model = mlp()
        optimizer = ht.DistributedOptimizer(sgd(model), model, job)
        for x, y in ht.DistributedLoader(Rows(), 12, job, num_workers=num_loading):
            optimizer.zero_grad()
            square(model, x, y).backward()
            optimizer.step()
        return snapshot(model)

    outcome = run_ranks(worker, num_workers=2, num_servers=1, config=UNEVEN[2])
    model = mlp()
    expected = alone(model, sgd(model), data, epochs=1, batch=12)
    assert difference(outcome.results[0], expected) <= 1e-6


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [1, 2])
def test_overlap_is_one_step_late_and_no_more(num_workers: int) -> None:
    """A gradient is computed on the parameters before the last step; that is by choice, so it does not decay."""
    data = dataset(num_samples=160)
    config = UNEVEN[num_workers].replace(overlap=1)
    outcome = run_ranks(trained(mlp, sgd, data), num_workers=num_workers, num_servers=2, config=config)
    assert all(stats.staleness_max == 1 and stats.num_refused == 0 for stats in outcome.stats)
    model, viewed = mlp(), mlp()
    optimizer = sgd(model)
    for x, y in pooled(data):
        viewed.zero_grad()
        square(viewed, x, y).backward()
        for param, view in zip(model.parameters(), viewed.parameters(), strict=True):
            param.grad = view.grad
            view.data.copy_(param)  # the next gradient sees what was there before this step
        optimizer.step()
    for params in outcome.results:
        assert difference(params, snapshot(model)) <= 1e-5


class Normed(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(8)
        self.last = nn.Linear(8, 4)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(self.norm(x))


@pytest.mark.parametrize("policy", ["mean", "first", "none"])
def test_batch_norm_statistics_follow_the_policy(policy: str) -> None:
    """Three quarters of the samples go to the first worker; it also ran as many batches as the second."""
    data = dataset(num_samples=64)
    seen: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}
    own: dict[int, torch.Tensor] = {}

    def worker(job: Job) -> None:
        model = alike(Normed)()
        optimizer = ht.DistributedOptimizer(sgd(model), model, job)
        loader = ht.DistributedLoader(data, BATCH, job)
        for x, y in loader:
            optimizer.zero_grad()
            square(model, x, y).backward()
            optimizer.step()
        own[job.worker_index] = model.norm.running_mean.clone()
        job.finish()
        assert model.norm.num_batches_tracked.dtype == torch.int64
        seen[job.worker_index] = (model.norm.running_mean.clone(), model.norm.num_batches_tracked.clone())

    config = UNEVEN[2].replace(data=DataConfig(buffers=policy))
    run_ranks(worker, num_workers=2, num_servers=1, config=config)
    expected = {
        "mean": [0.75 * own[0] + 0.25 * own[1]] * 2,
        "first": [own[0], own[0]],
        "none": [own[0], own[1]],
    }[policy]
    assert not torch.equal(own[0], own[1])
    for index in (0, 1):
        torch.testing.assert_close(seen[index][0], expected[index])
        assert int(seen[index][1]) == 4


def test_the_merge_keeps_every_bit_of_integer_buffers_and_of_a_mask() -> None:
    constants = {
        "multipliers": torch.tensor([2**63 - 25, -(2**62) - 1]),
        "unsigned": torch.tensor(2**64 - 59, dtype=torch.uint64),
        "mask": torch.tensor([0, -torch.inf]),
    }

    def worker(job: Job) -> dict[str, torch.Tensor]:
        model = nn.Linear(1, 1)
        for name, values in (constants | {"count": torch.tensor(2**60)}).items():
            model.register_buffer(name, values.clone())
        optimizer = ht.DistributedOptimizer(sgd(model), model, job)
        for x in ht.DistributedLoader(torch.ones(2, 1), 3, job):  # one worker gets no sample
            model(x).mean().backward()
            optimizer.step()
        model.count += job.worker_index
        job.finish()
        return dict(model.named_buffers())

    expected = {name: values.tolist() for name, values in constants.items()} | {"count": 2**60 + 2}
    for buffers in run_ranks(worker, num_workers=3).results:
        assert {name: values.tolist() for name, values in buffers.items()} == expected


def test_every_worker_begins_with_the_first_workers_parameters_and_buffers() -> None:
    def worker(job: Job) -> list[torch.Tensor]:
        with seeded(100 + job.rank):
            model = nn.Sequential(nn.Linear(8, 4), nn.BatchNorm1d(4))
        model[1].running_mean.fill_(float(job.rank))
        model[0].bias.requires_grad_(False)
        before = [tensor.clone() for tensor in model.state_dict().values()]
        ht.DistributedOptimizer(sgd(model), model, job)
        after = [tensor.clone() for tensor in model.state_dict().values()]
        return [*before, *after]

    results = run_ranks(worker, num_workers=3, num_servers=1).results
    half = len(results[0]) // 2
    for result in results:
        for first, tensor in zip(results[0][:half], result[half:], strict=True):
            assert torch.equal(first, tensor)


@pytest.mark.parametrize("num_workers", [1, 2, 4])
def test_two_backward_calls_add_up_without_no_sync(num_workers: int) -> None:
    data = dataset(num_samples=32)

    def worker(job: Job) -> list[torch.Tensor]:
        model = mlp()
        optimizer = ht.DistributedOptimizer(sgd(model), model, job)
        for x, y in ht.DistributedLoader(data, BATCH, job):
            optimizer.zero_grad()
            (0.5 * square(model, x, y)).backward()
            (0.5 * square(model, x, y)).backward()
            optimizer.step()
        return snapshot(model)

    model = mlp()
    expected = alone(model, sgd(model), data, epochs=1)
    for params in run_ranks(worker, num_workers=num_workers, config=UNEVEN[num_workers]).results:
        assert difference(params, expected) <= 1e-6
