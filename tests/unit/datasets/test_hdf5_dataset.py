"""HDF5Dataset returns the same tensors as an in-memory dataset, and rejects bad files before training."""

from __future__ import annotations

import fcntl
import os
import pickle
import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pytest
import torch
from ranks import run_ranks
from torch.utils.data import DataLoader, Subset, TensorDataset

import hpcps
import hpcps.torch as ht
from hpcps.datasets.hdf5 import samples
from hpcps.errors import DataError, StorageError
from hpcps.runtime.job import Job

SIZE = 50
IMAGES = np.random.default_rng(0).integers(0, 256, (SIZE, 6, 5)).astype(np.float32)
LABELS = np.arange(SIZE)
SOME = [7, 49, 0, 7, -1, 12, 13, -50, 30, 7]
LAYOUTS: dict[str, dict[str, Any]] = {
    "contiguous": {},
    "gzip": {"chunks": (8, 6, 5), "compression": "gzip"},
    "tiles": {"chunks": (8, 4, 2)},
    "one a sample": {"chunks": (1, 6, 5)},
    "other bytes first": {"dtype": ">f4"},
}


def written(folder: Path, **layout: Any) -> Path:
    path = folder / "data.h5"
    with h5py.File(path, "w") as file:
        file.create_dataset("train/images", data=IMAGES, **layout)
        file["labels"] = LABELS
        file["few"] = LABELS[:-1]
        file["one"] = 7
        file["names"] = ["a"] * SIZE
        file["records"] = np.zeros(SIZE, [("x", "f4"), ("y", "i4")])
    return path


def opened(path: Path) -> list[int]:
    """File descriptors of this process for a file."""
    return [int(link.name) for link in Path("/proc/self/fd").iterdir() if os.path.realpath(link) == str(path)]


@pytest.mark.parametrize("held_bytes", [1 << 26, 0], ids=["", "big chunks"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_samples_are_those_of_a_tensor_dataset(
    tmp_path: Path, layout: str, held_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(samples, "_MAX_EXTRA_BYTES", held_bytes)
    dataset = hpcps.HDF5Dataset(written(tmp_path, **LAYOUTS[layout]), "train/images", "labels")
    memory = TensorDataset(torch.from_numpy(IMAGES), torch.from_numpy(LABELS))
    assert len(dataset) == SIZE
    batch = dataset.__getitems__(SOME)
    for number, sample in zip(SOME, batch, strict=True):
        for got, alone, wanted in zip(sample, dataset[number], memory[number], strict=True):
            torch.testing.assert_close(got, wanted, rtol=0, atol=0)
            torch.testing.assert_close(alone, wanted, rtol=0, atol=0)
    batch[0][0].zero_()  # a sample that is there twice has memory of its own
    assert torch.equal(batch[3][0], memory[7][0])
    assert dataset.__getitems__([]) == []


def test_numbers_are_those_of_a_list(tmp_path: Path) -> None:
    dataset = hpcps.HDF5Dataset(written(tmp_path), "labels")
    for number in (SIZE, -SIZE - 1):
        with pytest.raises(IndexError, match=rf"cannot read sample {number} of .*data.h5: it has 50"):
            dataset.__getitems__([0, number])
    assert [int(label) for (label,) in dataset] == LABELS.tolist()
    with pytest.raises(TypeError):
        dataset[0:3]


def test_a_transform_makes_the_samples(tmp_path: Path) -> None:
    path = written(tmp_path)
    dataset = hpcps.HDF5Dataset(path, "train/images", "labels", transform=lambda image, label: {"x": image, "y": label})
    assert [sample["y"].item() for sample in (dataset[3], *dataset.__getitems__([4, 5]))] == [3, 4, 5]


def test_a_batch_reads_each_chunk_once(tmp_path: Path) -> None:
    """Chunks larger than HDF5's cache, so that reading one by one would read them again for each sample."""

    def read_bytes() -> int:
        return int(re.findall(r"rchar: (\d+)", Path("/proc/self/io").read_text())[0])

    with h5py.File(tmp_path / "data.h5", "w") as file:
        rows = np.arange(24, dtype=np.uint8).repeat(1 << 20).reshape(24, -1)
        made = file.create_dataset("x", data=rows, chunks=(12, 1 << 20), compression="gzip", compression_opts=1)
        stored = made.id.get_storage_size()
    dataset = hpcps.HDF5Dataset(tmp_path / "data.h5", "x")
    dataset[0]
    before = read_bytes()
    batch = dataset.__getitems__(list(range(0, 24, 2)) * 2)
    assert stored <= read_bytes() - before < 1.5 * stored
    assert [int(x[-1]) for (x,) in batch] == list(range(0, 24, 2)) * 2


@pytest.mark.slow
@pytest.mark.parametrize(("num_workers", "context"), [(0, None), (2, "fork"), (1, "spawn")])
def test_dataloader_workers_read_the_same(tmp_path: Path, num_workers: int, context: str | None) -> None:
    dataset = hpcps.HDF5Dataset(written(tmp_path, **LAYOUTS["gzip"]), "train/images", "labels")
    dataset[0]  # the file is open here when the processes start
    loader = DataLoader(
        dataset,
        batch_size=16,
        shuffle=True,
        num_workers=num_workers,
        multiprocessing_context=context,
        generator=torch.Generator().manual_seed(1),
    )
    images, labels = map(torch.cat, zip(*loader, strict=True))
    assert sorted(labels.tolist()) == LABELS.tolist()
    assert torch.equal(images, torch.from_numpy(IMAGES)[labels])


def test_a_fork_opens_the_file_for_itself(tmp_path: Path) -> None:
    """A lock tells: who shares an open file shares its lock, and another open file is refused it."""
    path = written(tmp_path)
    dataset = hpcps.HDF5Dataset(path, "labels")
    assert opened(path) == []
    dataset[0]
    (mine,) = opened(path)
    fcntl.flock(mine, fcntl.LOCK_EX)
    child = os.fork()
    if child == 0:
        status = 1
        try:
            right = dataset[5][0].item() == 5
            (own,) = opened(path)
            fcntl.flock(own, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            status = 0 if right else 2
        finally:
            os._exit(status)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert opened(path) == [mine]


def test_a_pickle_contains_no_open_file(tmp_path: Path) -> None:
    dataset = hpcps.HDF5Dataset(written(tmp_path), "labels")
    dataset[0]
    assert pickle.loads(pickle.dumps(dataset))[4][0] == 4


def test_it_reads_beside_a_script_that_has_the_file_open(tmp_path: Path) -> None:
    path = written(tmp_path)
    with h5py.File(path) as file:
        dataset = hpcps.HDF5Dataset(path, "labels")
        assert dataset[3][0] == file["labels"][3]


def test_workers_split_it_and_different_files_are_reported(tmp_path: Path) -> None:
    path = written(tmp_path, **LAYOUTS["gzip"])
    (tmp_path / "other").mkdir()
    other = written(tmp_path / "other")
    with h5py.File(other, "r+") as file:
        file["labels"][0] = 1

    def worker(paths: Sequence[Path]) -> Any:
        def read(job: Job) -> list[int]:
            dataset = hpcps.HDF5Dataset(paths[job.worker_index], "train/images", "labels")
            loader = ht.DistributedLoader(Subset(dataset, range(10, SIZE)), 8, job, train=False)
            return [label for _, labels in loader for label in labels.tolist()]

        return read

    one, two = run_ranks(worker([path, path]), num_workers=2).results
    assert sorted(one + two) == list(range(10, SIZE))
    with pytest.raises(DataError, match="samples of rank . differ from those of the other workers"):
        run_ranks(worker([path, other]), num_workers=2)


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ((), "no dataset is named; it has .*'labels'"),
        (("label",), "cannot read dataset 'label' of .*: it does not exist; it has 'labels', "),
        (("train",), "cannot read dataset 'train' of .*: it is a group; it has 'train/images', "),
        (("labels", "few"), "cannot pair 'labels' with 'few' of .*: they have 50 and 49 rows"),
        (("one",), r"cannot convert 'one' of .* to tensors: it has type int64 and shape \(\)"),
        (("names",), "cannot convert 'names' of .* to tensors: it has type object, need numbers; pass transform="),
        (("records",), "cannot convert 'records' of .* a record as a dict"),
    ],
)
def test_invalid_keys_are_reported_at_once(tmp_path: Path, keys: tuple[str, ...], said: str) -> None:
    with pytest.raises(DataError, match=said):
        hpcps.HDF5Dataset(written(tmp_path), *keys)


def test_invalid_files_are_reported_at_once(tmp_path: Path) -> None:
    text, cut = tmp_path / "text.h5", written(tmp_path)
    text.write_text("no HDF5")
    size_bytes = cut.stat().st_size
    cut.write_bytes(cut.read_bytes()[:-1000])
    for path, said in (
        (tmp_path / "none.h5", "cannot read .*/none.h5: No such file"),
        (tmp_path, "Is a directory"),
        (text, "it is not an HDF5 file"),
        (cut, rf"it is truncated to {size_bytes - 1000} of {size_bytes} bytes; copy or write it again"),
    ):
        with pytest.raises(StorageError, match=said):
            hpcps.HDF5Dataset(path, "labels")


def test_a_file_that_is_being_written_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "data.h5"
    with h5py.File(path, "w") as file:
        file["labels"] = LABELS
        file.flush()
        with pytest.raises(StorageError, match=r"\(a program has it open for writing\); close it first"):
            hpcps.HDF5Dataset(path, "labels")
    assert len(hpcps.HDF5Dataset(path, "labels")) == SIZE


def test_a_file_that_a_killed_writer_left_open_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "data.h5"
    code = (
        "import h5py, os, sys; file = h5py.File(sys.argv[1], 'w', libver='latest'); file['labels'] = [1]; os._exit(0)"
    )
    subprocess.run([sys.executable, "-c", code, str(path)], check=True, timeout=60)
    with pytest.raises(StorageError, match=f"if the writer was killed run `h5clear -s {path}` or write the file again"):
        hpcps.HDF5Dataset(path, "labels")
