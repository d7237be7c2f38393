"""Opens HDF5 files, and checks that the data of a dataset is really there.

HDF5 returns fill values for a virtual dataset whose source it cannot open, and notices a missing filter only when it
reads a chunk. Both are found here, before training.
"""

from __future__ import annotations

import contextlib
import difflib
import fcntl
import importlib
import itertools
import os
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import h5py
import numpy as np

from hpcps.errors import DataError, StorageError

__all__ = [
    "PLUGINS",
    "Source",
    "check_closed",
    "check_storage",
    "dataset_names",
    "find_dataset",
    "open_file",
    "reading",
]

PLUGINS = "hdf5plugin"
"""The optional package that registers Blosc, Zstandard, LZ4 and other filters when it is imported."""
_FILTERS = {307: "bzip2", 32001: "Blosc", 32004: "LZ4", 32008: "bitshuffle", 32015: "Zstandard", 32026: "Blosc2"}
"""Names of common filters, for files that store only the registered number."""


@dataclass(frozen=True, slots=True)
class Source:
    """Another file that HDF5 opens, and keeps open, to read the rows ``first_row`` to ``last_row`` of a dataset."""

    path: Path
    first_row: int = 0
    last_row: int = sys.maxsize


def check_closed(path: Path) -> None:
    """Reject a file that is unreadable or, judging by its lock, open for writing."""
    try:
        with open(path, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError as error:
        raise StorageError(_unfinished(path, "a program has it open for writing")) from error
    except OSError as error:
        if error.filename:  # otherwise the file exists, on a file system without locks
            raise StorageError(f"cannot read {path}: {error.strerror}") from error


def open_file(path: Path) -> h5py.File:
    """Open a file for reading without locking, which many cluster file systems do not support."""
    try:
        return h5py.File(path, "r", locking=False)
    except (OSError, ValueError) as error:
        with contextlib.suppress(OSError):
            return h5py.File(path, "r")  # this process has it open with locking, or HDF5 is too old
        raise StorageError(_open_problem(path, error)) from error


def _open_problem(path: Path, error: Exception) -> str:
    if isinstance(error, OSError) and error.errno:
        return f"cannot read {path}: {os.strerror(error.errno)}"
    size_bytes = path.stat().st_size
    if not size_bytes:
        return f"cannot read {path}: it is empty; copy or write it again"
    if not h5py.is_hdf5(path):
        return f"cannot read {path}: it is not an HDF5 file"
    if stored := re.search(r"truncated file.*stored_eof = (\d+)", str(error)):
        return f"cannot read {path}: it is truncated to {size_bytes} of {stored[1]} bytes; copy or write it again"
    if "open for write" in str(error):
        return _unfinished(path, str(error))
    return f"cannot read {path}: it is damaged or incomplete ({error}); copy or write it again"


def _unfinished(path: Path, reason: str) -> str:
    return (
        f"cannot read {path}: its writer has not closed it ({reason}); close it first, or if the writer was killed run"
        f" `h5clear -s {path}` or write the file again"
    )


@contextlib.contextmanager
def reading(what: object) -> Iterator[None]:
    """Turn the errors by which h5py reports a damaged file into a `StorageError` that names ``what``."""
    try:
        yield
    except (OSError, KeyError, RuntimeError) as error:
        raise StorageError(f"cannot read {what}: {error}; if the file is damaged, copy or write it again") from error


def find_dataset(file: h5py.File, key: str) -> h5py.Dataset:
    """Return a dataset of a file.

    Raises:
        DataError: there is no such dataset.
        StorageError: it is a link to another file, which cannot be read.
    """
    found = file.get(key)
    if isinstance(found, h5py.Dataset):
        return found
    parts = key.split("/")
    for name in ("/".join(parts[:count]) or "/" for count in range(1, len(parts) + 1)):
        if file.get(name) is None:
            link = file.get(name, getlink=True)
            if isinstance(link, h5py.ExternalLink):
                raise StorageError(
                    f"cannot read dataset {key!r} of {file.filename}: it links to {link.path!r} of {link.filename},"
                    " which is missing or unreadable; copy that file too"
                )
            if isinstance(link, h5py.HardLink):
                file[name]  # raises the reason
            break
    problem = "it does not exist" if found is None else "it is a group"
    raise DataError(f"cannot read dataset {key!r} of {file.filename}: {problem}; it has {dataset_names(file, key)}")


def dataset_names(file: h5py.File, key: str = "") -> str:
    """List up to ten datasets of a file, the names most similar to ``key`` first."""
    names: list[str] = []
    file.visititems(lambda name, item: names.append(name) if isinstance(item, h5py.Dataset) else None)
    return ", ".join(map(repr, difflib.get_close_matches(key, names, n=10, cutoff=0.0))) or "no datasets"


def check_storage(dataset: h5py.Dataset, parents: tuple[h5py.Dataset, ...] = ()) -> list[Source]:
    """Check that a dataset's filters and other files are available. Returns the sources of a virtual dataset.

    Args:
        dataset: the dataset.
        parents: the virtual datasets that led to it.

    Raises:
        StorageError: a filter or a file is missing, or a file lacks the data.
    """
    what = f"{dataset.name.lstrip('/')!r} of {dataset.file.filename}"
    if dataset in parents:
        raise StorageError(f"cannot read {what}: it is its own source; write it again")
    _check_filters(dataset, what)
    _check_raw_files(dataset, what)
    _check_byte_order(dataset.dtype, what)
    if not dataset.is_virtual:
        return []
    virtual = _VirtualDataset(dataset, parents)
    try:
        return [source for mapping in dataset.virtual_sources() for source in virtual.check(mapping)]
    except (DataError, StorageError) as error:
        raise StorageError(f"cannot read a source of the virtual dataset {what}: {error}") from error


def _check_byte_order(dtype: np.dtype[Any], what: str) -> None:
    """Reject rows of variable length in the other byte order, whose bytes h5py does not swap."""
    for name in dtype.base.names or ():
        _check_byte_order(dtype.base[name], what)
    if not getattr(h5py.check_vlen_dtype(dtype.base), "isnative", True):
        raise DataError(
            f"cannot read {what}: h5py misreads rows of variable length unless they are {sys.byteorder}-endian;"
            " write them in that byte order"
        )


def _check_filters(dataset: h5py.Dataset, what: str) -> None:
    properties = dataset.id.get_create_plist()
    for index in range(properties.get_nfilters()):
        number, _, _, name = properties.get_filter(index)
        if not h5py.h5z.filter_avail(number):
            with contextlib.suppress(ImportError):
                importlib.import_module(PLUGINS)
        if h5py.h5z.filter_avail(number):
            continue
        if dataset.id.get_num_chunks() and dataset.id.get_chunk_info(0).filter_mask >> index & 1:
            continue  # the writer lacked the filter too, and stored the chunks without it
        name = _FILTERS.get(number) or name.decode(errors="replace").partition(";")[0] or "unnamed"
        install = "" if PLUGINS in sys.modules else f"run `pip install {PLUGINS}`, or "
        raise StorageError(
            f"cannot read {what}: it needs HDF5 filter {number} ({name}), which is not installed; {install}set"
            " HDF5_PLUGIN_PATH to the directory of the filter's plugin"
        )


def _check_raw_files(dataset: h5py.Dataset, what: str) -> None:
    """Check a dataset's external storage, which HDF5 pads with zeros where it is too short."""
    left_bytes = dataset.size * dataset.id.get_type().get_size() if dataset.external else 0
    for name, offset, size_bytes in dataset.external or ():
        path = Path(os.fsdecode(dataset.id.get_access_plist().get_efile_prefix()), name)
        used_bytes = min(size_bytes, left_bytes)
        left_bytes -= used_bytes
        if used_bytes and (not path.is_file() or path.stat().st_size < offset + used_bytes):
            raise StorageError(
                f"cannot read {what}: its data is in {path.absolute()}, which is missing or has fewer than"
                f" {offset + used_bytes} bytes; copy that file too"
            )


class _VirtualDataset:
    """Finds and checks the sources of a virtual dataset; ``parents`` are the virtual datasets that led to it."""

    def __init__(self, dataset: h5py.Dataset, parents: tuple[h5py.Dataset, ...]) -> None:
        self._file = dataset.file
        self._parents = (*parents, dataset)
        path = Path(self._file.filename)
        self._home = path.parent
        prefixes = os.environ.get("HDF5_VDS_PREFIX", "").split(":")
        prefixes.append(os.fsdecode(dataset.id.get_access_plist().get_virtual_prefix()))
        self._folders = [*map(Path, filter(None, prefixes)), self._home, Path(), path.resolve().parent]
        """Where HDF5 looks for a source file, in its order."""

    def check(self, mapping: h5py.VDSmap) -> list[Source]:
        """Check one mapping. Returns the other files that it needs."""
        if _expand(mapping.file_name, 0) != _expand(mapping.file_name, 1):
            return self._check_numbered(mapping)
        name = _expand(mapping.file_name, 0)
        key = _expand(mapping.dset_name, 0)
        path = self._locate(name)
        if path is None and name != ".":
            raise StorageError(
                f"{self._home / name} does not exist; copy that file too, or set HDF5_VDS_PREFIX to its directory"
            )
        bounds = _bounds(mapping.vspace)
        rows = (bounds[0][0], bounds[1][0]) if bounds else ()
        return [Source(each, *rows) for each in self._check_source(path, key, mapping)]

    def _check_numbered(self, mapping: h5py.VDSmap) -> list[Source]:
        """A ``%b`` in the name maps one file to each block. The dataset ends before the first number without a file."""
        start, stride, count, block = (each[0] for each in mapping.vspace.get_regular_hyperslab())
        sources: list[Source] = []
        number = 0
        while path := self._locate(_expand(mapping.file_name, number)):
            first = start + number * stride
            rows = (first, first + block - 1) if count > sys.maxsize else ()  # unlimited along the rows
            sources += [
                Source(each, *rows) for each in self._check_source(path, _expand(mapping.dset_name, number), mapping)
            ]
            number += 1
        return sources

    def _check_source(self, path: Path | None, key: str, mapping: h5py.VDSmap) -> list[Path]:
        """Check a dataset of another file or, without a path, of the same one. Returns the files that it needs."""
        if path is not None:
            check_closed(path)
        # Closed with its last reference: File.close() takes time in proportion to the number of mappings.
        file = self._file if path is None else open_file(path)
        with reading(file.filename):
            source = find_dataset(file, key)
            if bounds := _bounds(mapping.src_space):
                fits = len(bounds[1]) == source.ndim and all(map(int.__lt__, bounds[1], source.shape))
            else:
                fits = not _bounds(mapping.vspace) or source.size >= mapping.vspace.get_select_npoints()
            if not fits:
                raise StorageError(
                    f"{key!r} of {file.filename} has shape {source.shape}, which is less than is mapped from it;"
                    " write that file or the virtual dataset again"
                )
            return [*([path] if path else []), *(each.path for each in check_storage(source, self._parents))]

    def _locate(self, name: str) -> Path | None:
        """The file that HDF5 opens for a name; None: there is none, or the name means the virtual dataset's own."""
        path = Path(name)
        first, rest = ([path], path.name) if path.is_absolute() else ([], name)
        places = itertools.chain(first, (folder / rest for folder in self._folders))
        return next(filter(os.path.isfile, places), None)


def _expand(name: str, number: int) -> str:
    """The name of a source with HDF5's format specifiers replaced."""
    return re.sub("%[%b]", lambda match: "%" if match[0] == "%%" else str(number), name)


def _bounds(space: h5py.h5s.SpaceID) -> tuple[tuple[int, ...], tuple[int, ...]] | None:
    """The first and last corner of a selection; None if it is unlimited, or all of an extent that was not stored."""
    if not space.shape:
        return None
    if space.get_select_type() == h5py.h5s.SEL_HYPERSLABS and space.is_regular_hyperslab():
        _, _, count, block = space.get_regular_hyperslab()
        if h5py.h5s.UNLIMITED in (*count, *block):
            return None
    bounds: tuple[tuple[int, ...], tuple[int, ...]] | None = space.get_select_bounds()
    return bounds
