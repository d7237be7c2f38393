"""Common ways to read batches: streams, peeks and several loaders."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import pytest
import torch
from habit_scripts import BATCH, CONFIG, Net, data, loss
from ranks import run_ranks

import hpcps.torch as ht
from hpcps.core.config import RunConfig
from hpcps.engine.device.rng import WorkerRng
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.runtime.job import Job
from hpcps.torch.data.stream import Stream

pytestmark = pytest.mark.usefixtures("both_places")


class Shuffled(torch.utils.data.IterableDataset[tuple[torch.Tensor, torch.Tensor]]):
    """A stream that shuffles by the generators that all workers have seeded alike."""

    def __init__(self, num_samples: int) -> None:
        self.rows = list(zip(*data(num_samples).tensors, strict=True))

    def __iter__(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        left = list(self.rows)
        while left:
            yield left.pop(int(torch.randint(len(left), ())))


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "hybrid", "async"])
@pytest.mark.parametrize("num_samples", [96, 97, 107, 5])
@pytest.mark.parametrize("drop_last", [False, True])
def test_a_stream_is_split_once_and_ends_for_all_together(mode: str, num_samples: int, drop_last: bool) -> None:
    """The threads of a test share their generators, so the order that they draw is that of a plain list here."""

    def worker(job: Job) -> tuple[int, float, int]:
        model = Net()
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.05), model, job)
        rows = list(zip(*data(num_samples).tensors, strict=True))
        stream: Iterable[object] = dict(enumerate(rows)).values()
        loader = ht.DistributedLoader(stream, BATCH, job, drop_last=drop_last)  # type: ignore[arg-type]
        num_steps = num_used = 0
        for _ in job.epochs(2):
            for x, y in loader:
                num_used += job.loop.batch.assignment.count if job.loop.batch.assignment else 0
                optimizer.zero_grad()
                loss(model, x, y).backward()
                optimizer.step()
                num_steps += 1
        return num_steps, job.sum(num_used), job.loop.metrics.num_samples

    config = RunConfig(sync_mode=mode, sync_group_size=1, heterogeneous=mode != "sync")
    results = run_ranks(worker, num_workers=3, config=config, timeout_s=20).results
    num_batches = num_samples // BATCH if drop_last else -(-num_samples // BATCH)
    num_used = num_batches * BATCH if drop_last else num_samples
    assert [result[:2] for result in results] == [(2 * num_batches, 2 * num_used)] * 3


def test_a_stream_trains_as_the_same_samples_in_a_list() -> None:
    """One worker after the other draws what the others drew, though each has noise of its own."""
    orders = []
    for worker in (0, 2):
        torch.manual_seed(4)
        noise = WorkerRng(worker)
        stream = Stream(Shuffled(20), spare=2, seed=7)
        own, seen = [], []
        for start in range(0, 25, 5):
            own.append(torch.rand(1).item())
            order = BatchAssignment(
                loader=0,
                epoch=0,
                index=0,
                end=False,
                start=start,
                count=5,
                group_count=5,
                group_start=start,
                batch_frac=1.0,
                generation=0,
                groups=[],
            )
            seen += [x[0].item() for x, _ in stream.take(order)[1]]
        noise.resync()
        orders.append((own, seen))
    assert orders[0][1] == orders[1][1]
    assert sorted(orders[0][1]) == sorted(data(20).tensors[0][:, 0].tolist())
    assert orders[0][0] != orders[1][0]


@pytest.mark.parametrize("trains", [True, False])
def test_a_peek_at_one_batch_loses_no_samples(trains: bool) -> None:
    """One worker of three peeks, for a picture or a shape; the samples of the epoch are still there."""

    def worker(job: Job) -> float:
        model = Net()
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        loader = ht.DistributedLoader(data(), BATCH, job, train=trains)
        if job.is_first:
            for _ in range(2):
                next(iter(loader))
        num_samples = 0
        for x, y in loader:
            num_samples += len(x)
            if trains:
                optimizer.zero_grad()
                loss(model, x, y).backward()
                optimizer.step()
        return job.sum(num_samples)

    assert run_ranks(worker, num_workers=3, config=CONFIG).results == [96.0] * 3


@pytest.mark.parametrize("num_workers", [1, 2])
def test_ways_to_take_batches(num_workers: int) -> None:
    """Without a loop, from two loaders in turns, from one loader twice at once, and a peek that nothing follows."""

    def worker(job: Job) -> list[float]:
        model = Net()
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        one, other = (ht.DistributedLoader(data(), BATCH, job) for _ in range(2))
        checks = ht.DistributedLoader(data(24), BATCH, job, train=False)

        def step(x: torch.Tensor, y: torch.Tensor) -> None:
            optimizer.zero_grad()
            loss(model, x, y).backward()
            optimizer.step()

        held = iter(one)
        x, y = next(held)
        firsts = {x[0, 0].item()}
        for _ in range(4):
            x, y = next(iter(one))
            firsts.add(x[0, 0].item())
            step(x, y)
        counts = [len(firsts), job.num_steps]
        for (x, y), _ in zip(one, other, strict=True):
            step(x, y)
        counts.append(job.num_steps)
        counts.append(sum(1 for _ in checks for _ in checks))
        if job.is_first:
            next(iter(other))
        for _ in job.epochs(1):
            counts.append(sum(step(x, y) is None for x, y in one))
        for _ in job.epochs(1):
            counts.append(sum(step(x, y) is None for x, y in other))
        next(iter(one))
        return counts

    for counts in run_ranks(worker, num_workers=num_workers, config=CONFIG, timeout_s=20).results:
        assert counts == [4, 4, 12, 4, 8, 8]


@pytest.mark.slow
@pytest.mark.parametrize("habit", ["look inside", "kept iterator", "look at another"])
def test_a_peek_by_the_first_worker_loses_no_samples(habit: str) -> None:
    def worker(job: Job) -> tuple[int, float]:
        model = Net()
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        loader, other = (ht.DistributedLoader(data(), BATCH, job) for _ in range(2))
        kept = iter(loader)
        if job.is_first and habit == "kept iterator":
            next(kept)
        for _ in job.epochs(2):
            for index, (x, y) in enumerate(loader):
                optimizer.zero_grad()
                loss(model, x, y).backward()
                optimizer.step()
                if job.is_first and index == 1 and habit != "kept iterator":
                    next(iter(loader if habit == "look inside" else other))
        return job.num_steps, job.sum(job.loop.metrics.num_samples)

    for mode in ("sync", "async"):
        found = run_ranks(worker, num_workers=2, config=RunConfig(sync_mode=mode, heterogeneous=False), timeout_s=20)
        assert found.results == [(16, 192.0)] * 2


@pytest.mark.parametrize("num_workers", [1, 2])
def test_a_batch_of_another_loader_may_be_drawn_in_every_step(num_workers: int) -> None:
    """As with samples that have no labels: each is the first one of a new order."""

    def worker(job: Job) -> list[list[float]]:
        model = Net()
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        loader, others = (ht.DistributedLoader(data(), BATCH, job) for _ in range(2))
        drawn = []
        for x, y in loader:
            more, labels = next(iter(others))
            drawn.append(more[:, 0].tolist())
            optimizer.zero_grad()
            (loss(model, x, y) + loss(model, more, labels)).backward()
            optimizer.step()
        return drawn

    for drawn in run_ranks(worker, num_workers=num_workers, config=CONFIG, timeout_s=20).results:
        assert len(set(map(tuple, drawn))) == len(drawn) == 8


def test_two_draws_of_the_same_first_batch_are_warned_of(caplog: pytest.LogCaptureFixture) -> None:
    def worker(job: Job) -> None:
        loader = ht.DistributedLoader(data(), BATCH, job)
        assert torch.equal(next(iter(loader))[0], next(iter(loader))[0])

    run_ranks(worker, num_workers=1)
    assert "took the first batch of a loader twice" in caplog.text
