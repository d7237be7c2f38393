"""HDF5Dataset on files as people have them: many, virtual, compressed by a plugin, damaged, and not only numbers."""

from __future__ import annotations

import gc
import os
import pickle
import resource
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader

from hpcps import HDF5Dataset
from hpcps.errors import DataError, StorageError
from hpcps.torch.data.samples import digest_samples


def num_open(folder: Path) -> int:
    return sum(os.path.realpath(link).startswith(str(folder)) for link in Path("/proc/self/fd").iterdir())


@pytest.fixture
def file_limit() -> Iterator[int]:
    """Lowers the limit on open files to a little more than what is in use."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = 2 * len(os.listdir("/proc/self/fd")) + 80
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, before[1]))
    yield limit
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


def write(path: Path, **datasets: Any) -> Path:
    path.parent.mkdir(exist_ok=True)
    with h5py.File(path, "w") as file:
        file.update(datasets)
    return path


def parts(folder: Path, count: int) -> list[Path]:
    """Files of two rows each; together they count from 1."""
    return [write(folder / f"part-{number}.h5", x=[2 * number + 1, 2 * number + 2]) for number in range(count)]


def virtual(path: Path, names: list[Any], *, key: str = "x", num_rows: int = 2, sliced: bool = False) -> Path:
    layout = h5py.VirtualLayout((num_rows * len(names),), "i8")
    for number, name in enumerate(names):
        source = h5py.VirtualSource(name, key, (num_rows,))
        layout[num_rows * number : num_rows * (number + 1)] = source[:num_rows] if sliced else source
    with h5py.File(path, "a") as file:
        file.create_virtual_dataset("all", layout)
    return path


def numbered(path: Path) -> Path:
    """A virtual dataset of all `parts`, which names them by a pattern."""
    space, blocks = (h5py.h5s.create_simple((0,), (h5py.h5s.UNLIMITED,)) for _ in range(2))
    blocks.select_hyperslab((0,), (h5py.h5s.UNLIMITED,), (2,), (2,))
    properties = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
    properties.set_virtual(blocks, b"part-%b.h5", b"x", h5py.h5s.create_simple((2,)))
    with h5py.File(path, "w") as file:
        h5py.h5d.create(file.id, b"all", h5py.h5t.NATIVE_INT64, space, dcpl=properties)
    return path


def numbers(dataset: Any, **options: Any) -> list[int]:
    return [number for (batch,) in DataLoader(dataset, **options) for number in batch.tolist()]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["concatenated", "virtual", "numbered", "linked"])
def test_more_files_than_a_process_may_open(tmp_path: Path, file_limit: int, kind: str) -> None:
    paths = parts(tmp_path, file_limit + 10)
    if kind == "linked":
        paths = [write(path.with_suffix(".link"), x=h5py.ExternalLink(path.name, "x")) for path in paths]
    if kind == "virtual":
        dataset: Any = HDF5Dataset(virtual(tmp_path / "all.h5", [path.name for path in paths]), "all")
    elif kind == "numbered":
        dataset = HDF5Dataset(numbered(tmp_path / "all.h5"), "all")
    else:
        dataset = ConcatDataset([HDF5Dataset(path, "x") for path in paths])
    assert len(dataset) == 2 * len(paths)
    order = [*np.random.default_rng(0).permutation(len(dataset)).tolist(), 0, 0]
    for options in ({"batch_size": 16}, {"batch_size": len(order), "num_workers": 1}):
        assert numbers(dataset, sampler=order, **options) == [row + 1 for row in order]
    assert 0 < num_open(tmp_path) <= file_limit // 4
    del dataset
    gc.collect()
    assert num_open(tmp_path) == 0


@pytest.mark.slow
def test_threads_read_while_files_are_closed(tmp_path: Path, file_limit: int) -> None:
    dataset = ConcatDataset([HDF5Dataset(path, "x") for path in parts(tmp_path, file_limit // 2)])
    rows = np.random.default_rng(0).integers(len(dataset), size=400).tolist()
    with ThreadPoolExecutor(4) as pool:
        assert [int(x) - 1 for (x,) in pool.map(dataset.__getitem__, rows)] == rows


@pytest.mark.slow
def test_a_row_of_more_sources_than_a_process_may_open_is_refused(tmp_path: Path, file_limit: int) -> None:
    layout = h5py.VirtualLayout((2, file_limit), "i8")
    for column, path in enumerate(parts(tmp_path, file_limit)):
        layout[:, column] = h5py.VirtualSource(path, "x", (2,))
    with h5py.File(tmp_path / "all.h5", "w") as file:
        file.create_virtual_dataset("all", layout)
    with pytest.raises(StorageError, match=f"one of {file_limit} sources .*Too many open files.*ulimit -n"):
        HDF5Dataset(tmp_path / "all.h5", "all")[0]


@pytest.mark.parametrize("place", ["beside", "absolute", "moved", "working directory", "prefix", "same file", "nested"])
def test_sources_are_found_where_hdf5_finds_them(tmp_path: Path, place: str, monkeypatch: pytest.MonkeyPatch) -> None:
    path, elsewhere = tmp_path / "all.h5", place in ("absolute", "working directory", "prefix")
    part = write(tmp_path / ("other/100%.h5" if elsewhere else "100%.h5"), x=[1, 2])
    name = {"absolute": str(part), "moved": f"/no/such/folder/{part.name}"}.get(place, part.name).replace("%", "%%")
    if place == "working directory":
        monkeypatch.chdir(part.parent)
    if place == "prefix":
        monkeypatch.setenv("HDF5_VDS_PREFIX", f"/no/such/folder:{part.parent}")
    if place == "same file":
        virtual(write(path, x=[1, 2]), ["."])
    elif place == "nested":
        virtual(path, [virtual(tmp_path / "inner.h5", [name]).name], key="all")
    else:
        virtual(path, [name])
    assert numbers(HDF5Dataset(path, "all")) == [1, 2]


@pytest.mark.parametrize("nested", [False, True])
@pytest.mark.parametrize(
    ("fault", "said"),
    [
        ("missing", "part-1.h5 does not exist; copy that file too"),
        ("truncated", "part-1.h5: it is truncated"),
        ("other key", "'x' of .*part-1.h5: it does not exist; it has 'y'"),
        ("short", r"part-1.h5 has shape \(1,\), which is less than is mapped"),
        ("short slice", r"part-1.h5 has shape \(1,\), which is less than is mapped"),
    ],
)
def test_a_bad_source_is_refused(tmp_path: Path, fault: str, said: str, nested: bool) -> None:
    paths = parts(tmp_path, 3)
    path = virtual(tmp_path / "all.h5", [each.name for each in paths], sliced=fault == "short slice")
    if nested:
        path = virtual(tmp_path / "outer.h5", [path.name], key="all", num_rows=6)
    if fault == "missing":
        paths[1].unlink()
    elif fault == "truncated":
        os.truncate(paths[1], 1000)
    else:
        write(paths[1], **{"y" if fault == "other key" else "x": [3]})
    with pytest.raises(StorageError, match=f"source of the virtual dataset 'all' of {path}: .*{said}"):
        HDF5Dataset(path, "all")


def test_a_source_that_is_deleted_later_is_not_read_as_zeros(tmp_path: Path) -> None:
    paths = parts(tmp_path, 2)
    dataset = HDF5Dataset(virtual(tmp_path / "all.h5", paths), "all")
    paths[1].unlink()
    with pytest.raises(StorageError, match="cannot open .*part-1.h5.*No such file"):
        dataset[3]


def test_a_virtual_dataset_that_is_its_own_source_is_refused(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="it is its own source"):
        HDF5Dataset(virtual(tmp_path / "all.h5", ["."], key="all"), "all")


def test_unmapped_rows_and_unlimited_sources_are_read(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "part.h5", "w") as file:
        file.create_dataset("x", data=[1, 2, 3], maxshape=(None,))
    layout = h5py.VirtualLayout((4,), "i8", maxshape=(None,))
    source = h5py.VirtualSource("part.h5", "x", (3,), maxshape=(None,))
    layout[1 : h5py.h5s.UNLIMITED] = source[: h5py.h5s.UNLIMITED]
    with h5py.File(tmp_path / "all.h5", "w") as file:
        file.create_virtual_dataset("all", layout, fillvalue=-1)
    assert numbers(HDF5Dataset(tmp_path / "all.h5", "all")) == [-1, 1, 2, 3]


@pytest.mark.parametrize("key", ["x", "group/x"])
def test_a_link_to_a_missing_file_names_it(tmp_path: Path, key: str) -> None:
    path = write(tmp_path / "a.h5", x=h5py.ExternalLink("gone.h5", "x"), group=h5py.ExternalLink("gone.h5", "/"))
    with pytest.raises(StorageError, match="it links to .* of gone.h5, which is missing or unreadable"):
        HDF5Dataset(path, key)


def test_raw_data_that_is_too_short_is_refused(tmp_path: Path) -> None:
    path, raw = tmp_path / "a.h5", tmp_path / "raw"
    with h5py.File(path, "w") as file:
        file.create_dataset("x", data=np.arange(4), external=[(raw, 8, h5py.h5f.UNLIMITED)])
    assert numbers(HDF5Dataset(path, "x")) == [0, 1, 2, 3]
    os.truncate(raw, 39)
    with pytest.raises(StorageError, match=f"its data is in {raw}, which is missing or has fewer than 40 bytes"):
        HDF5Dataset(path, "x")


def test_a_missing_filter_is_refused_if_the_chunks_need_it(tmp_path: Path) -> None:
    path, private_filter = tmp_path / "a.h5", 511
    with h5py.File(path, "w") as file:
        for key in ("x", "skipped"):
            file.create_dataset(key, data=[1, 2], chunks=(2,), compression=private_filter, allow_unknown_filter=True)
        file["x"].id.write_direct_chunk((0,), b"compressed")
    assert numbers(HDF5Dataset(path, "skipped")) == [1, 2]
    for name, key in ((path, "x"), (virtual(tmp_path / "all.h5", [path]), "all")):
        with pytest.raises(StorageError, match=f"'x' of {path}: it needs HDF5 filter 511 .*HDF5_PLUGIN_PATH"):
            HDF5Dataset(name, key)


def test_a_damaged_chunk_names_the_file(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.create_dataset("x", data=range(4), chunks=(2,), compression="gzip").id.write_direct_chunk((2,), b"damaged")
    dataset = HDF5Dataset(tmp_path / "a.h5", "x")
    assert dataset[1][0] == 1
    with pytest.raises(StorageError, match="cannot read .*a.h5: .*if the file is damaged"):
        dataset[2]


@pytest.mark.parametrize("libver", ["earliest", "latest"])
def test_a_file_that_is_cut_anywhere_is_refused(tmp_path: Path, libver: str) -> None:
    path = tmp_path / "a.h5"
    with h5py.File(path, "w", libver=libver) as file:
        file["x"] = np.arange(999)
    for size_bytes in (path.stat().st_size - 1, 3000, 100, 40, 9, 0):
        os.truncate(path, size_bytes)
        with pytest.raises(StorageError, match="a.h5: it is (truncated|damaged|empty).*; copy or write it again"):
            HDF5Dataset(path, "x")


def test_a_file_that_was_replaced_by_a_shorter_one_is_refused(tmp_path: Path) -> None:
    dataset = HDF5Dataset(write(tmp_path / "a.h5", x=[1, 2]), "x")
    write(tmp_path / "a.h5", x=[1])
    with pytest.raises(StorageError, match="it had 2 rows and now has 1"):
        dataset[0]


def test_a_path_may_start_with_a_tilde(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(write(tmp_path / "a.h5", x=[1, 2]).parent))
    assert numbers(HDF5Dataset("~/a.h5", "x")) == [1, 2]


def ragged(*rows: list[int]) -> np.ndarray:
    found = np.empty(len(rows), h5py.vlen_dtype("i4"))
    for number, row in enumerate(rows):
        found[number] = np.array(row, "i4")
    return found


RECORD = [("x", ">f4", (2,)), ("name", h5py.string_dtype()), ("inner", [("y", "i1"), ("code", "S2")])]
VALUES: dict[str, tuple[np.ndarray, list[Any]]] = {
    "strings": (np.array(["é", "", "abc"], h5py.string_dtype()), ["é", "", "abc"]),
    "fixed strings": (np.array(["é".encode(), b"", b"\xff"]), ["é", "", "\udcff"]),
    "rows of strings": (np.array([[b"a", b"b"], [b"c", b""], [b"e", b"f"]]), [["a", "b"], ["c", ""], ["e", "f"]]),
    "ragged": (ragged([1, 2], [], [3]), [("int32", [1, 2]), ("int32", []), ("int32", [3])]),
    "ragged alike": (ragged([1], [2], [3]), [("int32", [1]), ("int32", [2]), ("int32", [3])]),
    "opaque": (np.array([b"a\0", b"\0\0", b"\xffb"], "V2"), [b"a\0", b"\0\0", b"\xffb"]),
    "records": (
        np.array([((n, 0.5), "n" * n, (n, b"ab")) for n in range(3)], RECORD),
        [{"x": ("float32", [n, 0.5]), "name": "n" * n, "inner": {"y": ("int8", n), "code": "ab"}} for n in range(3)],
    ),
}
"""What is stored, and what `described` makes of each row."""


def described(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return str(value.dtype).removeprefix("torch."), value.tolist()
    return {name: described(each) for name, each in value.items()} if isinstance(value, dict) else value


@pytest.mark.parametrize("chunks", [None, True])
@pytest.mark.parametrize("kind", VALUES)
def test_a_transform_gets_values_that_are_not_numbers(tmp_path: Path, kind: str, chunks: bool | None) -> None:
    stored, wanted = VALUES[kind]
    for name, rows in (("a.h5", (0, 1, 2)), ("same.h5", (0, 1, 2)), ("other.h5", (0, 1, 0))):
        with h5py.File(tmp_path / name, "w") as file:
            made = file.create_dataset("x", stored.shape, stored.dtype, chunks=chunks)
            for place, row in enumerate(rows):
                made[place] = stored[row]
    dataset, same, other = (
        HDF5Dataset(tmp_path / name, "x", transform=described) for name in ("a.h5", "same.h5", "other.h5")
    )
    assert list(pickle.loads(pickle.dumps(dataset))) == wanted
    assert dataset.__getitems__([2, 0, 2, 1]) == [wanted[row] for row in (2, 0, 2, 1)]
    assert dataset.__getitems__([]) == []
    assert digest_samples(dataset) == digest_samples(same) != digest_samples(other)
    with pytest.raises(DataError, match="need numbers; pass transform="):
        HDF5Dataset(tmp_path / "a.h5", "x")


def test_ragged_rows_that_h5py_misreads_are_refused(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.create_dataset("x", (2,), [("tokens", h5py.vlen_dtype(np.dtype("i4").newbyteorder()))])
    with pytest.raises(DataError, match="h5py misreads rows of variable length unless they are"):
        HDF5Dataset(tmp_path / "a.h5", "x", transform=described)


def test_a_ragged_row_that_occurs_twice_has_memory_of_its_own(tmp_path: Path) -> None:
    dataset = HDF5Dataset(write(tmp_path / "a.h5", x=ragged([1, 2], [3])), "x", transform=lambda row: row.add_(1))
    assert [row.tolist() for row in dataset.__getitems__([0, 0])] == [[2, 3], [2, 3]]
