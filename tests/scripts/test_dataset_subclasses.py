"""A loader gives what ``dataset[i]`` gives, whatever the dataset inherits from."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any

import h5py
import pytest
import torch
from ranks import run_ranks
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset

import hpcps.torch as ht
from hpcps.runtime.job import Job
from hpcps.torch.data.costs import read_costs
from hpcps.torch.data.samples import digest_samples, reads_like, without_bypass

VALUES = torch.arange(1.0, 9.0)


class Squares:
    def __getitem__(self, number: int) -> tuple[torch.Tensor]:
        return (super().__getitem__(number)[0] ** 2,)


class SquaresInBatches:
    def __getitems__(self, numbers: list[int]) -> list[tuple[torch.Tensor]]:
        return [(VALUES[number] ** 2,) for number in numbers]


class SquaredTensors(Squares, TensorDataset):
    pass


class BatchedTensors(SquaresInBatches, TensorDataset):
    pass


class SquaredFile(Squares, ht.HDF5Dataset):
    pass


class BatchedFile(SquaresInBatches, ht.HDF5Dataset):
    pass


class Batched:
    def __len__(self) -> int:
        return len(VALUES)

    def __getitem__(self, number: int) -> tuple[torch.Tensor]:
        return (VALUES[number],)

    def __getitems__(self, numbers: list[int]) -> list[tuple[torch.Tensor]]:
        return [(VALUES[number],) for number in numbers]


class SquaredBatched(Squares, Batched):
    pass


class WithoutTensors(TensorDataset):
    def __init__(self) -> None:
        pass

    def __len__(self) -> int:
        return len(VALUES)

    def __getitem__(self, number: int) -> tuple[torch.Tensor]:
        return (VALUES[number] ** 2,)


class Forwarding:
    """A wrapper that hands unknown attributes, ``__getitems__`` among them, to what it wraps."""

    def __init__(self, inner: Any) -> None:
        self.inner = inner

    def __len__(self) -> int:
        return len(self.inner)

    def __getitem__(self, number: int) -> tuple[torch.Tensor]:
        return (self.inner[number][0] ** 2,)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)


SQUARED: dict[str, Callable[[Path], Any]] = {
    "TensorDataset.__getitem__": lambda _: SquaredTensors(VALUES),
    "TensorDataset.__getitems__": lambda _: BatchedTensors(VALUES),
    "TensorDataset.__init__": lambda _: WithoutTensors(),
    "HDF5Dataset.__getitem__": lambda path: SquaredFile(path, "values"),
    "HDF5Dataset.__getitems__": lambda path: BatchedFile(path, "values"),
    "inherited __getitems__": lambda _: SquaredBatched(),
    "forwarded __getitems__": lambda _: Forwarding(Batched()),
    "inside a Subset": lambda _: Subset(SquaredBatched(), range(8)),
    "inside a ConcatDataset": lambda _: ConcatDataset([WithoutTensors()]),
}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    with h5py.File(tmp_path / "values.h5", "w") as file:
        file["values"] = VALUES.numpy()
    return tmp_path / "values.h5"


@pytest.mark.slow
@pytest.mark.parametrize("kind", SQUARED)
def test_an_overridden_method_is_called(file: Path, kind: str) -> None:
    def worker(job: Job) -> list[float]:
        loader = ht.DistributedLoader(SQUARED[kind](file), 4, job, train=False)
        return [value for (batch,) in loader for value in batch.tolist()]

    first, second = run_ranks(worker, num_workers=2).results
    assert sorted(first + second) == (VALUES**2).tolist()


def test_dataloader_workers_call_it_too() -> None:
    def job_of_one(job: Job) -> list[float]:
        loader = ht.DistributedLoader(SquaredBatched(), 4, job, train=False, shuffle=False, num_workers=1)
        return [value for (batch,) in loader for value in batch.tolist()]

    assert ht.run(job_of_one) == (VALUES**2).tolist()


def test_a_dataset_without_its_batched_read_keeps_its_attributes_and_pickles() -> None:
    dataset = SquaredBatched()
    without_bypass(dataset).seed = 3
    copy = pickle.loads(pickle.dumps(without_bypass(dataset)))
    assert (dataset.seed, copy.seed, len(copy), copy[2][0].item()) == (3, 3, 8, 9.0)


def test_torchs_dataloader_calls_the_getitem_of_an_hdf5_subclass(file: Path) -> None:
    ((batch,),) = DataLoader(SquaredFile(file, "values"), 8)
    assert batch.tolist() == (VALUES**2).tolist()


def test_a_cost_column_is_read_through_getitem() -> None:
    assert read_costs(SquaredTensors(VALUES), 0, 8).digest == read_costs(TensorDataset(VALUES**2), 0, 8).digest


def test_a_subclass_that_overrides_nothing_keeps_the_fast_path() -> None:
    class Named(TensorDataset):
        name = "values"

    assert reads_like(Named(VALUES), TensorDataset)
    assert digest_samples(Named(VALUES)) == digest_samples(TensorDataset(VALUES)) != ""
    batched = Subset(Batched(), range(8))
    assert without_bypass(batched) is batched


def test_collate_fn_gets_what_getitems_returns() -> None:
    class Columns(TensorDataset):
        def __getitems__(self, numbers: list[int]) -> dict[str, torch.Tensor]:
            return {"x": VALUES[numbers]}

    def job_of_one(job: Job) -> list[float]:
        loader = ht.DistributedLoader(Columns(VALUES), 4, job, train=False, shuffle=False, collate_fn=lambda got: got)
        return [value for batch in loader for value in batch["x"].tolist()]

    assert ht.run(job_of_one) == VALUES.tolist()
