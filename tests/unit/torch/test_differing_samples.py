"""Data that differs between workers is refused by that cause; random augmentation of the same samples is not."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from ranks import run_ranks
from torch.utils.data import Dataset, IterableDataset

import hpcps.torch as ht
from hpcps.core.config import RunConfig
from hpcps.errors import DataError
from hpcps.runtime.job import Job

POINTS = np.random.default_rng(9).standard_normal((900, 5))
LABELS = (POINTS[:, 0] > 0).tolist()
REFUSAL = "differs between workers, so samples would be dropped: .*ht.FileDataset"


class Log(IterableDataset[Any]):
    def __init__(self, samples: Iterable[Any]) -> None:
        self.samples = list(samples)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.samples)


def count(job: Job, dataset: Any, *, train: bool = True, **options: Any) -> float:
    model = torch.nn.Linear(1, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
    total = 0
    for size in ht.DistributedLoader(dataset, 30, job, train=train, collate_fn=len, **options):
        total += size
        if train:
            optimizer.zero_grad()
            model(torch.ones(size, 1)).mean().backward()
            optimizer.step()
    return job.sum(total)


def noise(worker: int) -> Any:
    return np.random.default_rng(worker).standard_normal((300, 5))


DIFFERENT: dict[str, Callable[[int], Iterable[Any]]] = {
    "own files": lambda worker: zip(torch.tensor(POINTS[worker::3]), LABELS[worker::3], strict=True),
    "longer by one": lambda worker: range(60 + (worker == 2)),
    "last sample": lambda worker: [*({"line": f"{n}"} for n in range(100)), {"line": f"w{worker}"}],
    "late, equal labels": lambda worker: zip([*POINTS[:290], *noise(worker)[:10]], LABELS, strict=False),
    "shorter by one": lambda worker: range(50 - (worker == 0)),
    "empty": lambda worker: range(90 * (worker != 1)),
    "one short batch": lambda worker: range(worker, 15, 3),
    "own shuffle": lambda worker: np.random.default_rng(worker).permutation(90),
    "alternating labels": lambda worker: ((3.0 * n + worker, n % 2) for n in range(90)),
    "constant weight": lambda worker: ((point, 1.0) for point in noise(worker)[:90]),
}


@pytest.mark.full(ci=10)
@pytest.mark.slow(quick=2)
@pytest.mark.parametrize("mode", ["sync", "hybrid", "async", "evaluation"])
@pytest.mark.parametrize("name", DIFFERENT)
def test_a_stream_that_differs_is_refused(name: str, mode: str) -> None:
    train = mode != "evaluation"
    config = RunConfig(sync_mode=mode if train else "sync", sync_group_size=2)
    with pytest.raises(DataError, match=REFUSAL):
        run_ranks(
            lambda job: count(job, Log(DIFFERENT[name](job.worker_index)), train=train), num_workers=3, config=config
        )


@pytest.mark.slow
def test_all_workers_can_catch_the_refusal() -> None:
    def worker(job: Job) -> float:
        with pytest.raises(DataError, match=REFUSAL):
            count(job, Log(range(job.worker_index, 3000, 2)), rows=lambda batch: {})
        return job.sum(1)

    assert run_ranks(worker, num_workers=2).results == [2, 2]


def test_a_constant_field_does_not_excuse_a_stream_that_the_script_leaves() -> None:
    def worker(job: Job) -> None:
        stream = Log([(each, 1.0) for each in np.random.default_rng(job.worker_index).random(9000)])
        for index, _ in enumerate(ht.DistributedLoader(stream, 30, job, train=False)):
            if index == 100:
                break

    with pytest.raises(DataError, match=REFUSAL):
        run_ranks(worker, num_workers=2)


AUGMENTED: dict[str, Callable[[int], Iterable[Any]]] = {
    "noise": lambda worker: POINTS[:300] + 0.1 * noise(worker),
    "crops": lambda worker: zip(noise(worker), LABELS, strict=False),
    "sorted by label": lambda worker: ((point, n // 200) for n, point in enumerate(noise(worker))),
    "negatives": lambda worker: enumerate(np.random.default_rng(worker).integers(1000, size=300)),
    "rounding": lambda worker: POINTS[:300] + 1e-7 * noise(worker),
}


@pytest.mark.parametrize("name", AUGMENTED)
def test_augmentation_is_accepted(name: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging.getLogger("hpcps"), "propagate", True)
    outcome = run_ranks(lambda job: count(job, Log(AUGMENTED[name](job.worker_index)), train=False), num_workers=3)
    assert outcome.results == [300] * 3
    assert ("differs between workers" in caplog.text) == (name != "rounding")


def test_without_the_check_only_the_length_must_agree() -> None:
    def run(extra: int) -> list[float]:
        streams = Log(noise(0)[:60]), Log(noise(1)[: 60 + extra])
        return run_ranks(lambda job: count(job, streams[job.worker_index], check_samples=False), num_workers=2).results

    assert run(0) == [60, 60]
    with pytest.raises(DataError, match="ends after 60 samples on rank 1"):
        run(1)


class Crops(Dataset[Any]):
    def __init__(self, first: int, seed: int) -> None:
        self.first = first
        self.rng = np.random.default_rng(seed)
        self.reads: list[int] = []

    def __len__(self) -> int:
        return 60

    def __getitem__(self, index: int) -> Any:
        self.reads.append(index)
        return self.rng.random(3), LABELS[self.first + index]


@pytest.mark.parametrize(
    "make",
    [
        lambda worker: Crops(60 * worker, 0),
        lambda worker: torch.utils.data.Subset(Crops(60 * worker, 0), range(50)),
        lambda worker: list(POINTS[worker::2]),
    ],
    ids=["class", "subset", "list"],
)
def test_a_map_style_dataset_that_differs_is_refused(make: Callable[[int], Any]) -> None:
    with pytest.raises(DataError, match=REFUSAL):
        run_ranks(lambda job: count(job, make(job.worker_index)), num_workers=2)


def test_the_check_leaves_an_augmenting_dataset_as_it_was() -> None:
    def worker(job: Job) -> None:
        dataset = Crops(0, job.worker_index)
        assert count(job, dataset) == 60
        assert len(dataset.reads) == 30
        assert dataset.rng.random() == np.random.default_rng(job.worker_index).random(91)[-1]

    run_ranks(worker, num_workers=2)
