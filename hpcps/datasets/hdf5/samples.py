"""Reads rows of the datasets in an HDF5 file on demand. The most recently used files stay open."""

from __future__ import annotations

import contextlib
import importlib
import os
import resource
import sys
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence, Set
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeAlias

import h5py
import numpy as np
import numpy.typing as npt

from hpcps.core.units import MiB
from hpcps.datasets.hdf5.checks import (
    PLUGINS,
    check_closed,
    check_storage,
    dataset_names,
    find_dataset,
    open_file,
    reading,
)
from hpcps.errors import DataError, StorageError

__all__ = ["SampleFile"]

Array: TypeAlias = npt.NDArray[Any]

_MAX_EXTRA_BYTES = 64 * MiB
"""Upper bound on the data that is read into memory in addition to the requested rows."""
_MAX_FILES = 1024
"""Bounds the memory of HDF5's caches, which are per file."""
_LIMIT_DIVISOR = 4
"""The rest of the process's limit is left to MPI, DataLoader workers and the script."""


@dataclass(slots=True)
class _Handle:
    """Open datasets. HDF5 closes their files with the last reference, so a thread that is reading is not disturbed."""

    datasets: list[Any]
    sources: set[Path] = field(default_factory=set)
    """The files that HDF5 has opened for virtual datasets."""


class _Cache:
    """The handles of one process by owner, least recently used first."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.lock = threading.Lock()
        self.handles: weakref.WeakKeyDictionary[object, _Handle] = weakref.WeakKeyDictionary()

    def evict(self, num_kept: int) -> None:
        """Drop handles until at most this many files are open."""
        num_open = sum(1 + len(handle.sources) for handle in self.handles.values())
        while num_open > num_kept and (oldest := next(iter(self.handles), None)) is not None:
            num_open -= 1 + len(self.handles.pop(oldest).sources)


_cache = _Cache()


def max_open_files() -> int:
    """The number of files that all datasets of this process together keep open."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return _MAX_FILES if limit == resource.RLIM_INFINITY else min(limit // _LIMIT_DIVISOR, _MAX_FILES)


def open_datasets(owner: object, opener: Callable[[], list[Any]], sources: Set[Path] = frozenset()) -> list[Any]:
    """Return the open datasets of an owner. They are closed when the owner is deleted, or to make room for others.

    Args:
        owner: the key in the cache.
        opener: opens the datasets if this process does not have them open.
        sources: the files that HDF5 will open during the next read.

    Raises:
        StorageError: one of the sources cannot be opened.
    """
    global _cache
    if _cache.pid != os.getpid():
        _cache.handles.clear()  # inherited through a fork; HDF5 would reuse the file descriptors
        _cache = _Cache()
    with _cache.lock:
        handle = _cache.handles.pop(owner, None)
        if handle is None or not sources <= handle.sources:
            limit = max_open_files()
            num_needed = 1 + len(sources | handle.sources if handle else sources)
            _cache.evict(limit - num_needed)
            if num_needed > limit:
                handle = None  # HDF5 closes sources only together with their virtual dataset
            handle = handle or _Handle(opener())
            _check_sources(sources - handle.sources)
            handle.sources |= sources
        _cache.handles[owner] = handle
        return handle.datasets


def _check_sources(paths: Set[Path]) -> None:
    """Check that files can be open at the same time; HDF5 would read fill values instead of those that cannot."""
    with contextlib.ExitStack() as stack:
        for path in paths:
            try:
                stack.callback(os.close, os.open(path, os.O_RDONLY))
            except OSError as error:
                raise StorageError(
                    f"cannot open {path}, one of {len(paths)} sources of a virtual dataset that a read needs:"
                    f" {error.strerror}; keep the sources in place, and `ulimit -n` well above their number"
                ) from error


class SampleFile:
    """Datasets of an HDF5 file that have one row per sample.

    Each process opens the file when it reads, so no open handle is used after a fork or pickled.

    Args:
        path: the HDF5 file.
        keys: the names of its datasets, at least one.

    Raises:
        StorageError: the file, or a file or filter that it needs, is missing or unreadable.
        DataError: a dataset is missing, has no rows, or differs from the others in its number of rows.
    """

    def __init__(self, path: str | os.PathLike[str], keys: Sequence[str]) -> None:
        self.path = Path(os.path.expanduser(path)).absolute()
        self._keys = tuple(keys)
        check_closed(self.path)
        with open_file(self.path) as file, reading(self.path):
            if not keys:
                raise DataError(f"cannot read samples of {path}: no dataset is named; it has {dataset_names(file)}")
            datasets = [find_dataset(file, key) for key in keys]
            self.num_rows = self._count_rows(datasets)
            self.dtypes: list[np.dtype[Any]] = [dataset.dtype for dataset in datasets]
            sources = [source for dataset in datasets for source in check_storage(dataset)]
        self._uses_plugins = PLUGINS in sys.modules
        self._sources = np.array([each.path for each in sources], object)
        self._source_rows = np.array([(each.first_row, each.last_row) for each in sources]).T
        self._all_sources = frozenset(self._sources)

    def _count_rows(self, datasets: Sequence[h5py.Dataset]) -> int:
        for key, dataset in zip(self._keys, datasets, strict=True):
            if not dataset.shape:
                raise DataError(
                    f"cannot convert {key!r} of {self.path} to tensors: it has type {dataset.dtype} and shape"
                    f" {dataset.shape}, need one row per sample"
                )
            if len(dataset) != len(datasets[0]):
                raise DataError(
                    f"cannot pair {self._keys[0]!r} with {key!r} of {self.path}: they have {len(datasets[0])} and"
                    f" {len(dataset)} rows; need one row per sample in each"
                )
        return len(datasets[0])

    def read(self, rows: Sequence[int]) -> list[Array]:
        """Read some rows of each dataset into new arrays, in the given order."""
        if not self._all_sources or len(self._all_sources) < max_open_files():
            return self._read_part(rows, self._all_sources)
        distinct, places = np.unique(np.array(rows, np.int64), return_inverse=True)
        parts = [self._read_part(*part) for part in self._split(distinct.tolist())]
        return [np.concatenate(arrays)[places] for arrays in zip(*parts, strict=True)]

    def _split(self, rows: Sequence[int]) -> Iterator[tuple[list[int], set[Path]]]:
        """Split sorted rows into parts whose source files can be open at the same time."""
        (first_rows, last_rows) = self._source_rows
        limit = max_open_files()
        part: list[int] = []
        sources: set[Path] = set()
        for row in rows:
            needed = set(self._sources[(first_rows <= row) & (row <= last_rows)])
            if part and len(sources) + len(needed - sources) >= limit:
                yield part, sources
                part = []
                sources = set()
            part.append(row)
            sources |= needed
        yield part, sources

    def _read_part(self, rows: Sequence[int], sources: Set[Path]) -> list[Array]:
        with reading(self.path):
            return [_read(dataset, rows) for dataset in open_datasets(self, self._open, sources)]

    def _open(self) -> list[h5py.Dataset]:
        if self._uses_plugins:
            importlib.import_module(PLUGINS)  # a spawned DataLoader worker has not imported it yet
        file = open_file(self.path)
        datasets = [find_dataset(file, key) for key in self._keys]
        if (num_rows := min(map(len, datasets))) < self.num_rows:
            raise StorageError(
                f"cannot read {self.path}: it had {self.num_rows} rows and now has {num_rows}; do not replace it while"
                " it is in use"
            )
        return datasets


def _read(dataset: h5py.Dataset, rows: Sequence[int]) -> Array:
    """Read rows of a dataset, reading and decompressing each chunk once.

    HDF5's own row selection is best for unchunked data, but was 80 times slower for 128 images with one chunk each.
    """
    found: Array
    span = dataset.chunks[0] if dataset.chunks else 1
    if len(rows) > 1 and (
        not dataset.chunks
        or dataset.dtype.hasobject  # rows of variable length, whose size is unknown
        or span * dataset.nbytes > _MAX_EXTRA_BYTES * len(dataset)
    ):
        distinct, places = np.unique(rows, return_inverse=True)
        found = dataset[distinct][places]
        return found
    found = np.empty((len(rows), *dataset.shape[1:]), dataset.dtype)
    wanted: dict[int, list[tuple[int, int]]] = {}
    for place, row in enumerate(rows):
        wanted.setdefault(row // span, []).append((row, place))
    for chunk in sorted(wanted.values()):
        first = min(chunk)[0]
        last = max(chunk)[0]
        block = dataset[first : last + 1]
        for row, place in chunk:
            found[place] = block[row - first]
    return found
