"""Data that differs between workers is refused by that cause."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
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
from hpcps.torch.data.sketches import Digest, sketch_of

POINTS = np.random.default_rng(9).standard_normal((900, 5))
LABELS = (POINTS[:, 0] > 0).tolist()
REFUSAL = "differs between workers, so samples would be dropped: .*ht.FileDataset"


class Log(IterableDataset[Any]):
    def __init__(self, samples: Iterable[Any]) -> None:
        self.samples = list(samples)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.samples)


class Drawn(IterableDataset[Any]):
    """Makes its samples with a generator of the worker's own."""

    def __init__(self, make: Callable[[Any], Iterable[Any]], worker: int) -> None:
        self.make = make
        self.rng = np.random.default_rng(worker)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.make(self.rng))


def count(job: Job, dataset: Any, *, train: bool = True, batch: int = 30, **options: Any) -> float:
    model = torch.nn.Linear(1, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
    total = 0
    for size in ht.DistributedLoader(dataset, batch, job, train=train, collate_fn=len, **options):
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


@pytest.mark.slow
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
@pytest.mark.parametrize("mode", ["sync", "hybrid", "async"])
def test_one_worker_may_peek_at_a_stream_that_is_empty_on_all(mode: str) -> None:
    def worker(job: Job) -> float:
        model = torch.nn.Linear(1, 1)
        ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        loader = ht.DistributedLoader(Log(range(0)), 30, job, collate_fn=len)
        if job.is_first:
            assert next(iter(loader), None) is None
        if mode != "async":  # there the first batch forms the groups, which waits for all workers
            job.barrier()
        return job.sum(sum(loader))

    config = RunConfig(sync_mode=mode, sync_group_size=2)
    assert run_ranks(worker, num_workers=3, config=config).results == [0, 0, 0]


@pytest.mark.slow
def test_a_stream_that_is_read_ahead_is_refused() -> None:
    with pytest.raises(DataError, match=REFUSAL):
        run_ranks(lambda job: count(job, Log(range(job.worker_index, 3000, 2)), rows=lambda batch: {}), num_workers=2)


def test_a_constant_field_does_not_excuse_a_stream_that_the_script_leaves() -> None:
    def worker(job: Job) -> None:
        stream = Log([(each, 1.0) for each in np.random.default_rng(job.worker_index).random(9000)])
        for index, _ in enumerate(ht.DistributedLoader(stream, 30, job, train=False)):
            if index == 100:
                break

    with pytest.raises(DataError, match=REFUSAL):
        run_ranks(worker, num_workers=2)


HIDDEN: dict[str, Callable[[int], Any]] = {
    "line numbers": lambda worker: Log(enumerate(noise(worker))),
    "equal labels": lambda worker: Log(zip(noise(worker), LABELS, strict=False)),
    "one id": lambda worker: Log(2**60 + n + worker * (n == 402) for n in range(900)),
    "one float": lambda worker: Log(point + worker * (n == 402) for n, point in enumerate(POINTS)),
    "one of many fields": lambda worker: Log((*range(99), worker * n) for n in range(90)),
    "other keys": lambda worker: Log({f"feature {worker}": n} for n in range(90)),
    "shuffled": lambda worker: Drawn(lambda rng: ((point, 0.3) for point in rng.permutation(POINTS)), worker),
    "split, augmented and sorted by label": lambda worker: Drawn(
        lambda rng: ((POINTS[n] + rng.random(), n // 225) for n in range(worker, 900, 2)), worker
    ),
    "split and augmented": lambda worker: Drawn(lambda rng: (x + rng.random() for x in POINTS[worker::2]), worker),
}


@pytest.mark.parametrize("name", HIDDEN)
def test_what_agrees_does_not_excuse_what_differs(name: str) -> None:
    with pytest.raises(DataError, match=REFUSAL):
        run_ranks(lambda job: count(job, HIDDEN[name](job.worker_index), train=False, batch=200), num_workers=2)


def test_augmentation_does_not_excuse_other_files(tmp_path: Path) -> None:
    def worker(job: Job) -> None:
        path = tmp_path / f"{job.worker_index}.npy"
        np.save(path, noise(job.worker_index))
        count(job, Drawn(lambda rng: enumerate(np.load(path) + rng.random((300, 5))), job.worker_index), train=False)

    with pytest.raises(DataError, match=REFUSAL):
        run_ranks(worker, num_workers=2)


def with_local_generator(worker: int) -> Iterator[Any]:
    generator = np.random.RandomState(worker)
    for label in LABELS[:300]:
        yield generator.rand(5), label


AUGMENTED: dict[str, Callable[[Any, int], Iterable[Any]]] = {
    "noise": lambda _, worker: POINTS[:300] + 0.1 * noise(worker),
    "crops": lambda rng, _: ((rng.random(5), label) for label in LABELS[:300]),
    "sorted by label": lambda rng, _: ((POINTS[n] + rng.normal(0, 0.6, 5), n // 200) for n in range(300)),
    "negatives": lambda rng, _: zip(
        np.random.default_rng(0).permutation(300), rng.integers(1000, size=300), strict=True
    ),
    "rare": lambda rng, _: (x + rng.normal() if n == 280 else x for n, x in enumerate(POINTS[:300])),
    "heavy": lambda rng, _: (rng.permutation(x) + rng.normal(0, 0.6, 5) for x in POINTS[:300]),
    "local generator": lambda _, worker: with_local_generator(worker),
    "numpy generator per sample": lambda *_: ((np.random.default_rng().random(), y) for y in LABELS[:300]),
    "Python generator per sample": lambda *_: ((random.Random().random(), y) for y in LABELS[:300]),
}


@pytest.mark.parametrize("name", AUGMENTED)
def test_a_stream_with_other_augmentation_on_each_worker_must_be_declared(name: str) -> None:
    def worker(job: Job, **options: Any) -> float:
        index = job.worker_index
        return count(job, Drawn(lambda rng: AUGMENTED[name](rng, index), index), train=False, **options)

    with pytest.raises(DataError, match=f"{REFUSAL}.* check_samples=False"):
        run_ranks(worker, num_workers=3)
    assert run_ranks(lambda job: worker(job, check_samples=False), num_workers=3).results == [300] * 3


@pytest.mark.parametrize(
    "make",
    [lambda worker: Log(POINTS[:300] + 1e-7 * noise(worker)), lambda _: Drawn(lambda rng: rng.random((300, 5)), 0)],
    ids=["rounding", "one seed"],
)
def test_a_stream_that_agrees_is_accepted(make: Callable[[int], Any]) -> None:
    assert run_ranks(lambda job: count(job, make(job.worker_index), train=False), num_workers=3).results == [300] * 3


def train_without_loader(job: Job, batches: Iterable[torch.Tensor]) -> int:
    model = torch.nn.Sequential(torch.nn.Linear(5, 3), torch.nn.Linear(3, 1)).double()
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
    for x in batches:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    return job.num_steps


def test_equal_batches_without_a_loader_are_refused() -> None:
    with pytest.raises(DataError, match="ranks . and . give their models the same batches.* job.worker_index"):
        run_ranks(lambda job: train_without_loader(job, torch.utils.data.DataLoader(POINTS[:90], 30)), num_workers=2)


@pytest.mark.parametrize("is_split", [True, False], ids=["own batches", "one constant batch"])
def test_other_inputs_without_a_loader_are_accepted(is_split: bool) -> None:
    def worker(job: Job) -> int:
        points = torch.from_numpy(POINTS)
        return train_without_loader(job, points[job.worker_index :: 2].split(15) if is_split else [points] * 30)

    assert run_ranks(worker, num_workers=2).results == [30, 30]


def test_the_digest_of_odd_samples_does_not_depend_on_their_batches() -> None:
    samples = [
        *(None, True, -(2**70), float("nan"), "/\0", b"x", [], [2**70] * 9, ["a"] * 9, [1] * 9, [0.5] * 9, object()),
        *({"a": torch.rand(size), size: np.ones((size, 2), np.uint8)} for size in (0, 3, 3, 9000, 9000)),
        *(torch.eye(2).to_sparse(), torch.ones(3).bfloat16(), torch.tensor(2), np.array(["a", None]), np.array(["b"])),
        *(np.float16(2), np.datetime64("2020"), Log([1.5]), *POINTS[:9]),
    ]
    together = Digest()
    together.add(sketch_of(samples))
    apart = Digest()
    for sample in reversed(samples):
        apart.add(sketch_of([sample]))
    assert Digest.are_close(together.describe(), apart.describe())
    assert not Digest.are_close(together.describe(), Digest().describe())


def test_the_numbers_that_checkpoints_store_stay_the_same() -> None:
    samples = [{"x": torch.arange(9000) * n, "y": (n / 3, f"{n}", [n] * 9), "z": Log([np.ones(n)])} for n in range(5)]
    digest = Digest()
    digest.add(sketch_of(samples))
    assert Digest.are_close(digest.describe(), {"whole": "0x6cec73dc57496920", "sums": [6.160412730758804] * 2})


def test_without_the_check_only_the_length_must_agree() -> None:
    def run(extra: int) -> list[float]:
        streams = Log(noise(0)[:60]), Log(noise(1)[: 60 + extra])
        return run_ranks(lambda job: count(job, streams[job.worker_index], check_samples=False), num_workers=2).results

    assert run(0) == [60, 60]
    with pytest.raises(DataError, match="ends after 60 samples on rank 1, and continues on rank 2"):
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
