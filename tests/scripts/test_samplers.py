"""Samplers and batch samplers give the samples, and the weights, of one PyTorch process on the pooled batch.

Workers are threads that share the global generators, so samplers that use those run on one worker here, and on two in
``tests/mpi/test_sampler_ranks.py``.
"""

from __future__ import annotations

import copy
import itertools
import os
import random
import shutil
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from ranks import run_ranks
from torch import nn
from torch.utils import data

import hpcps.torch as ht
from hpcps.core.config import CapacityConfig, CheckpointConfig, PartitionConfig, RunConfig, StalenessConfig
from hpcps.errors import DataError
from hpcps.runtime.job import Job
from hpcps.torch.data import orders

NUM_SAMPLES = 50
POINTS = torch.randn(NUM_SAMPLES, 4, generator=torch.Generator().manual_seed(0))
DATASET = data.TensorDataset(POINTS, torch.arange(NUM_SAMPLES))
UNEVEN = {"heterogeneous": True, "capacity": CapacityConfig(prior=(3.0, 2.0, 1.0))}


def seeded(seed: int = 1) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


class Buckets:
    """Batches of 1 to 20 samples, whose number changes with the epoch."""

    epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[list[int]]:
        draw = random.Random(self.epoch)
        return iter([draw.sample(range(NUM_SAMPLES), size) for size in [12, 1, 20, 5, 2, 17][: 4 + self.epoch]])


class Counting:
    """A batch sampler with a state of its own."""

    def __init__(self) -> None:
        self.draw = random.Random(3)

    def __iter__(self) -> Iterator[list[int]]:
        return (self.draw.sample(range(NUM_SAMPLES), self.draw.randint(3, 15)) for _ in range(5))


class Unsized:
    def __iter__(self) -> Iterator[int]:
        return (7 * index % NUM_SAMPLES for index in range(45))


OPTIONS: dict[str, Callable[[], dict[str, Any]]] = {
    "weighted": lambda: {"sampler": data.WeightedRandomSampler(range(NUM_SAMPLES), 61, generator=seeded())},
    "subset": lambda: {"sampler": data.SubsetRandomSampler(torch.arange(9, 40), seeded()), "drop_last": True},
    "one replica": lambda: {"sampler": data.DistributedSampler(DATASET, num_replicas=1, rank=0)},
    "unsized": lambda: {"sampler": Unsized()},
    "negative": lambda: {"sampler": range(-20, 5)},
    "buckets": lambda: {"batch_sampler": Buckets()},
    "stateful": lambda: {"batch_sampler": Counting()},
}


def make_loader(options: dict[str, Any], job: Job | None, **more: Any) -> data.DataLoader:
    size = None if "batch_sampler" in options else 12
    if job is None:
        return data.DataLoader(DATASET, size or 1, **options)
    return ht.DistributedLoader(DATASET, size, job, **options, **more)


def train(job: Job | None, loader: Any, batches: Callable[[Any], Iterable[Any]] = iter) -> tuple[torch.Tensor, dict]:
    """Return the parameters after three epochs, and this worker's samples by step."""
    model = nn.Linear(4, 1)
    nn.utils.vector_to_parameters(torch.linspace(-1, 1, 5), model.parameters())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = ht.DistributedOptimizer(optimizer, model, job) if job else optimizer
    seen = {}
    for epoch in job.epochs(3) if job else range(3):
        for sampler in (loader.sampler, loader.batch_sampler):
            getattr(sampler, "set_epoch", int)(epoch)
        for x, index in batches(loader):
            step = job.num_steps if job else len(seen)
            seen[step] = index.tolist() if job is None or job.loop.batch.assignment.count else []
            optimizer.zero_grad()
            (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
            optimizer.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach(), seen


def pooled(results: list[tuple[torch.Tensor, dict]]) -> dict[int, list[int]]:
    return {step: sorted(index for _, seen in results for index in seen[step]) for step in results[0][1]}


def assert_like_one_process(results: list[tuple[torch.Tensor, dict]], kind: str) -> None:
    expected = train(None, make_loader(OPTIONS[kind](), None))
    assert pooled(results) == pooled([expected])
    for params, _ in results:
        torch.testing.assert_close(params, expected[0])


@pytest.mark.slow
@pytest.mark.parametrize("kind", OPTIONS)
def test_training_equals_one_process(kind: str) -> None:
    def worker(job: Job) -> Any:
        return train(job, make_loader(OPTIONS[kind](), job))

    results = run_ranks(worker, num_workers=3, config=RunConfig(**UNEVEN)).results
    assert_like_one_process(results, kind)
    assert len(results[0][1][0]) > len(results[2][1][0])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["weighted", "buckets"])
def test_costs_change_no_update(kind: str) -> None:
    def worker(job: Job) -> Any:
        return train(job, make_loader(OPTIONS[kind](), job, cost=torch.arange(1, NUM_SAMPLES + 1)))

    assert_like_one_process(run_ranks(worker, num_workers=3, config=RunConfig(**UNEVEN)).results, kind)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["async", "hybrid"])
@pytest.mark.parametrize("kind", ["unsized", "buckets"])
def test_several_groups_train_on_the_same_samples(kind: str, mode: str) -> None:
    config = RunConfig(sync_mode=mode, staleness=StalenessConfig(ssp=1), **UNEVEN)
    results = run_ranks(lambda job: train(job, make_loader(OPTIONS[kind](), job)), num_workers=3, config=config).results
    assert pooled(results) == pooled([train(None, make_loader(OPTIONS[kind](), None))])


def test_a_scaled_part_has_the_minimum_size_or_no_samples() -> None:
    config = RunConfig(partition=PartitionConfig(min_batch_size=2), **UNEVEN)
    outcome = run_ranks(lambda job: train(job, make_loader(OPTIONS["buckets"](), job)), num_workers=3, config=config)
    assert_like_one_process(outcome.results, "buckets")
    whole = pooled(outcome.results)
    assert all(len(own) != 1 or own == whole[step] for _, seen in outcome.results for step, own in seen.items())


@pytest.mark.parametrize("kind", ["weighted", "buckets"])
def test_a_peek_by_one_worker_changes_nothing(kind: str) -> None:
    def worker(job: Job) -> Any:
        loader = make_loader(OPTIONS[kind](), job)
        if job.is_first:
            getattr(loader.batch_sampler, "set_epoch", int)(2)
            next(iter(loader))
        return train(job, loader)

    assert_like_one_process(run_ranks(worker, num_workers=2).results, kind)


def test_evaluation_yields_no_empty_batch() -> None:
    def worker(job: Job) -> list[list[int]]:
        sampler = ht.BalancedBatchSampler([[0], [1, 2, 3, 4], [5]], job, train=False)
        return [index.tolist() for _, index in sampler.iterate(data.DataLoader(DATASET, batch_sampler=sampler))]

    assert run_ranks(worker, num_workers=2).results == [[[1, 2]], [[0], [3, 4], [5]]]


def test_an_infinite_sampler_is_drawn_in_chunks() -> None:
    def worker(job: Job) -> list[int]:
        loader = ht.DistributedLoader(DATASET, 1, job, sampler=itertools.cycle(range(7)), train=False)
        return [int(index) for _, index in itertools.islice(loader, 1100)]

    assert run_ranks(worker, num_workers=1).results == [[index % 7 for index in range(1100)]]


class Restarting:
    def __init__(self, make: Callable[[], Iterator[int]]) -> None:
        self.make = make

    def __iter__(self) -> Iterator[int]:
        return self.make()


class GlobalShuffle:
    def __iter__(self) -> Iterator[int]:
        return iter(np.random.permutation(NUM_SAMPLES).tolist())


RESUMED = {
    **{kind: OPTIONS[kind] for kind in ("weighted", "buckets", "stateful")},
    "unseeded": lambda: {"sampler": data.RandomSampler(DATASET)},
    "global generator": lambda: {"sampler": GlobalShuffle()},
    # the first checkpoint is before the short last batch, which is not in the first chunk
    "chunks": lambda: {"sampler": Restarting(lambda: (index % NUM_SAMPLES for index in range(52)))},
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", RESUMED)
def test_a_resumed_job_continues_with_the_same_samples(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(os, "fsync", lambda file: None)
    if kind == "chunks":
        monkeypatch.setattr(orders, "CHUNK_BATCHES", 3)

    def run(folder: Path) -> list[Any]:
        config = RunConfig(checkpoint=CheckpointConfig(dir=str(folder), every="4", keep=100))
        num_workers = 1 if kind == "global generator" else 2
        return run_ranks(
            lambda job: train(job, make_loader(RESUMED[kind](), job)), num_workers=num_workers, config=config
        ).results

    whole = run(tmp_path / "whole")
    saved = sorted((tmp_path / "whole").glob("step-*"))[:-1]
    assert saved
    for path in saved[:3]:
        shutil.copytree(path, tmp_path / path.name / path.name)
        later, first = run(tmp_path / path.name), int(path.name.removeprefix("step-"))
        assert pooled(later) == {step: samples for step, samples in pooled(whole).items() if step >= first}
        torch.testing.assert_close(later[0][0], whole[0][0])


def orders_of(seed: int, *, job_seed: int = 0, sampled: bool = True) -> list[list[int]]:
    def worker(job: Job) -> list[list[int]]:
        sampler = data.RandomSampler(DATASET) if sampled else None
        loader = ht.DistributedLoader(DATASET, NUM_SAMPLES, job, sampler=sampler, generator=seeded(seed))
        return [index.tolist() for _ in range(2) for _, index in loader]

    return run_ranks(worker, num_workers=1, config=RunConfig(seed=job_seed)).results[0]


def test_the_generator_seeds_the_sampler_but_not_the_released_shuffle(caplog: pytest.LogCaptureFixture) -> None:
    first, second = orders_of(1)
    assert first != second
    assert orders_of(2) != orders_of(1) == [first, second] != orders_of(1, job_seed=1)
    assert "generator=" not in caplog.text
    released = [np.random.default_rng((0, 0, epoch)).permutation(NUM_SAMPLES).tolist() for epoch in range(2)]
    assert orders_of(1, sampled=False) == released
    assert "generator= does not change the order of shuffle=True" in caplog.text


@pytest.mark.parametrize(
    "sampler",
    [
        lambda index: data.RandomSampler(DATASET, generator=seeded(index)),
        lambda index: Restarting(lambda: iter(range(20 + 20 * index))),
    ],
    ids=["seed", "length"],
)
def test_different_orders_are_an_error(sampler: Callable[[int], Any]) -> None:
    def worker(job: Job) -> None:
        train(job, make_loader({"sampler": sampler(job.worker_index)}, job))

    with pytest.raises(DataError, match="give every worker the same sampler, seed its generator identically"):
        run_ranks(worker, num_workers=2)


REPLICATED = data.DistributedSampler(DATASET, num_replicas=2, rank=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"sampler": REPLICATED}, DataError, "2 replicas.*num_replicas=1, rank=0"),
        ({"batch_sampler": data.BatchSampler(REPLICATED, 4, False)}, DataError, "2 replicas"),
        ({"batch_sampler": data.BatchSampler(range(8), 5, False)}, DataError, "leave out global_batch"),
        ({"sampler": [0], "shuffle": True}, ValueError, "sampler and shuffle=True: they are mutually exclusive"),
        ({"batch_sampler": [[0]], "drop_last": True}, ValueError, "leave out drop_last=True"),
        ({"batch_sampler": [[0]], "sampler": [0]}, ValueError, "leave out sampler"),
        ({"global_batch": None}, TypeError, "without global_batch"),
        ({"global_batch": None, "batch_sampler": (each for each in [[0]])}, DataError, "pass global_batch"),
        ({"batch_sampler": [0, 1]}, DataError, "need a sequence of integer indices"),
        ({"batch_sampler": [[0], []]}, DataError, "an empty global batch"),
        ({"sampler": []}, DataError, "yields no batch"),
    ],
)
def test_bad_arguments_name_the_remedy(options: dict[str, Any], error: type[Exception], text: str) -> None:
    with pytest.raises(error, match=text):
        ht.run(lambda job: list(ht.DistributedLoader(DATASET, job=job, **{"global_batch": 4} | options)))


# --- a DataLoader of the script's ----------------------------------------------------------------------


def prefetched(loader: Iterable[Any], depth: int) -> Iterator[Any]:
    queue: deque[Any] = deque()
    for batch in loader:
        queue.append(batch)
        if len(queue) > depth:
            yield queue.popleft()
    yield from queue


@pytest.mark.parametrize("depth", [0, 3])
def test_a_loader_of_the_script_equals_one_process(depth: int) -> None:
    def worker(job: Job) -> Any:
        sampler = ht.BalancedBatchSampler(Buckets(), job)
        loader = data.DataLoader(DATASET, batch_sampler=sampler)
        return train(job, loader, lambda each: sampler.iterate(prefetched(each, depth), lookahead=depth))

    assert_like_one_process(run_ranks(worker, num_workers=3, config=RunConfig(**UNEVEN)).results, "buckets")


def test_dataloader_workers_of_the_script_may_persist() -> None:
    def worker(job: Job) -> Any:
        sampler = ht.BalancedBatchSampler(Buckets(), job)
        loader = data.DataLoader(DATASET, batch_sampler=sampler, num_workers=1, persistent_workers=True)
        next(sampler.iterate(loader))
        return train(job, loader, sampler.iterate)

    assert_like_one_process([ht.run(worker)], "buckets")


def in_thread(loader: Iterable[Any]) -> Iterator[Any]:
    with ThreadPoolExecutor(1) as pool:
        yield from pool.submit(list, loader).result()


MISUSES: dict[str, Callable[[Any, Any], Iterable[Any]]] = {
    r"write for batch in sampler.iterate\(loader\)": lambda sampler, loader: loader,
    "lookahead=n": lambda sampler, loader: sampler.iterate(prefetched(loader, 1)),
    "returned 1 for 0": lambda sampler, loader: sampler.iterate(data.DataLoader(DATASET, 4)),
    "returned 3 for 4": lambda sampler, loader: sampler.iterate(itertools.islice(loader, 1, None), lookahead=1),
    "background thread": lambda sampler, loader: sampler.iterate(in_thread(loader)),
    "need it as its batch_sampler": lambda sampler, loader: sampler.iterate(data.DataLoader(DATASET, sampler=sampler)),
}


@pytest.mark.slow
@pytest.mark.parametrize("text", MISUSES)
def test_a_use_that_would_give_wrong_weights_is_refused(text: str) -> None:
    def worker(job: Job) -> None:
        sampler = ht.BalancedBatchSampler(Buckets(), job)
        list(MISUSES[text](sampler, data.DataLoader(DATASET, batch_sampler=sampler)))

    with pytest.raises(DataError, match=text):
        run_ranks(worker, num_workers=1)


# --- DistributedLoader as a DataLoader -----------------------------------------------------------------


def test_the_loader_has_the_attributes_of_a_dataloader() -> None:
    def worker(job: Job) -> None:
        loader = ht.DistributedLoader(DATASET, 12, job, num_workers=1, timeout=9)
        assert isinstance(loader, data.DataLoader)
        assert isinstance(loader.batch_sampler, ht.BalancedBatchSampler)
        assert [name for name in vars(data.DataLoader(DATASET)) if not hasattr(loader, name)] == []
        assert (len(loader), len(loader.batch_sampler), len(loader.sampler)) == (5, 5, NUM_SAMPLES)
        assert (loader.batch_size, loader.timeout, loader.prefetch_factor, loader.generator) == (12, 9, 2, None)
        assert [int(each) for _, index in loader for each in index] == list(loader.sampler)

    ht.run(worker)


def test_the_loader_is_copied_subclassed_and_assigned_to_like_a_dataloader() -> None:
    class Own(ht.DistributedLoader):
        sampler = property(lambda self: "own")

    def worker(job: Job) -> None:
        with pytest.raises(ValueError, match="multiprocessing_context can only be used with multi-process loading"):
            Own(DATASET, NUM_SAMPLES, job, multiprocessing_context="fork")
        loader = Own(range(100, 100 + NUM_SAMPLES), NUM_SAMPLES, job, shuffle=False)
        loader.collate_fn = sum
        with pytest.raises(ValueError, match="batch_size attribute should not be set"):
            loader.batch_size = 2
        assert (list(copy.copy(loader)), loader.sampler) == ([sum(loader.dataset)], "own")

    ht.run(worker)


@pytest.mark.parametrize(("drop_last", "expected"), [(False, 3), (True, 2)])
def test_a_stream_with_a_length_gives_the_loader_one(drop_last: bool, expected: int) -> None:
    class Numbers(data.IterableDataset):
        def __iter__(self) -> Iterator[int]:
            return iter(range(11))

        def __len__(self) -> int:
            return 11

    def worker(job: Job) -> tuple[int, int]:
        loader = ht.DistributedLoader(Numbers(), 4, job, drop_last=drop_last)
        return len(loader), sum(1 for _ in loader)

    assert run_ranks(worker, num_workers=2).results == [(expected, expected)] * 2
