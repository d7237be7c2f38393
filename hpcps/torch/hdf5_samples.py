"""Reads rows of the datasets in an HDF5 file on demand."""

from __future__ import annotations

import contextlib
import difflib
import fcntl
import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
import numpy.typing as npt

from hpcps.core.units import MiB
from hpcps.errors import DataError, StorageError

if TYPE_CHECKING:
    import h5py

__all__ = ["SampleFile"]

Array: TypeAlias = npt.NDArray[Any]

_MAX_EXTRA_BYTES = 64 * MiB
"""Upper bound on the data that is read into memory in addition to the requested rows."""


class SampleFile:
    """Datasets of an HDF5 file that have one row per sample.

    Each process opens the file on its first read, so no open handle is used after a fork or pickled.

    Args:
        path: the HDF5 file.
        keys: the names of its datasets, at least one.

    Raises:
        StorageError: the file is missing, is not an HDF5 file, or was not closed by its writer.
        DataError: a dataset is missing, is not numeric, or differs from the others in its number of rows.
    """

    def __init__(self, path: str | os.PathLike[str], keys: Sequence[str]) -> None:
        self.path = Path(path).absolute()
        self._keys = tuple(keys)
        self._opened: tuple[int, h5py.File, list[h5py.Dataset]] | None = None
        _check_closed(self.path)
        with _open(self.path) as file:
            if not keys:
                raise DataError(f"cannot read samples of {path}: no dataset is named; it has {_names(file)}")
            lengths = [_num_rows(file, key) for key in keys]
        for key, length in zip(keys, lengths, strict=True):
            if length != lengths[0]:
                raise DataError(
                    f"cannot pair {keys[0]!r} with {key!r} of {path}: they have {lengths[0]} and {length} rows;"
                    " need one row per sample in each"
                )
        self.num_rows = lengths[0]

    def read(self, rows: Sequence[int]) -> list[Array]:
        """Read some rows of each dataset into new arrays, in the given order."""
        if self._opened is None or self._opened[0] != os.getpid():
            if self._opened is not None:
                self._opened[1].close()  # inherited through a fork; HDF5 would reuse the handle
            file = _open(self.path)
            self._opened = os.getpid(), file, [file[key] for key in self._keys]
        return [_read(dataset, rows) for dataset in self._opened[2]]

    def __getstate__(self) -> dict[str, Any]:
        return {**self.__dict__, "_opened": None}


def _read(dataset: h5py.Dataset, rows: Sequence[int]) -> Array:
    """Read rows of a dataset, reading and decompressing each chunk once.

    HDF5's own row selection is best for unchunked data, but was 80 times slower for 128 images with one chunk each.
    """
    found: Array
    span = dataset.chunks[0] if dataset.chunks else 1
    if len(rows) > 1 and (not dataset.chunks or span * dataset.nbytes > _MAX_EXTRA_BYTES * len(dataset)):
        distinct, places = np.unique(rows, return_inverse=True)
        found = dataset[distinct][places]
        return found
    found = np.empty((len(rows), *dataset.shape[1:]), dataset.dtype)
    wanted: dict[int, list[tuple[int, int]]] = {}
    for place, row in enumerate(rows):
        wanted.setdefault(row // span, []).append((row, place))
    for chunk in sorted(wanted.values()):
        first, last = min(chunk)[0], max(chunk)[0]
        block = dataset[first : last + 1]
        for row, place in chunk:
            found[place] = block[row - first]
    return found


def _check_closed(path: Path) -> None:
    """Reject a file that is unreadable or, judging by its lock, open for writing."""
    try:
        with open(path, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError as error:
        raise StorageError(_unfinished(path, "a program has it open for writing")) from error
    except OSError as error:
        if error.filename:  # otherwise the file exists, on a file system without locks
            raise StorageError(f"cannot read {path}: {error.strerror}") from error


def _open(path: Path) -> h5py.File:
    """Open a file for reading without locking, which many cluster file systems do not support."""
    import h5py

    try:
        return h5py.File(path, "r", locking=False)
    except (OSError, ValueError) as error:
        with contextlib.suppress(OSError):
            return h5py.File(path, "r")  # this process has it open with locking, or HDF5 is too old
        if not h5py.is_hdf5(path):
            raise StorageError(f"cannot read {path}: it is not an HDF5 file") from error
        raise StorageError(_unfinished(path, str(error))) from error


def _unfinished(path: Path, reason: str) -> str:
    return (
        f"cannot read {path}: its writer has not closed it ({reason}); close it first, or if the writer was killed run"
        f" `h5clear -s {path}` or write the file again"
    )


def _num_rows(file: h5py.File, key: str) -> int:
    """Return the number of rows of a dataset, after checking that it can be converted to tensors."""
    import h5py

    found = file.get(key)
    if not isinstance(found, h5py.Dataset):
        problem = "it does not exist" if found is None else "it is a group"
        raise DataError(f"cannot read dataset {key!r} of {file.filename}: {problem}; it has {_names(file, key)}")
    if found.dtype.kind not in "biufc" or not found.shape:
        raise DataError(
            f"cannot convert {key!r} of {file.filename} to tensors: it has type {found.dtype} and shape {found.shape},"
            " need numbers with one row per sample; store text as integer codes, and each record field as a dataset"
        )
    return len(found)


def _names(file: h5py.File, key: str = "") -> str:
    """List up to ten datasets of a file, the names most similar to ``key`` first."""
    import h5py

    names: list[str] = []
    file.visititems(lambda name, item: names.append(name) if isinstance(item, h5py.Dataset) else None)
    return ", ".join(map(repr, difflib.get_close_matches(key, names, n=10, cutoff=0.0))) or "no datasets"
