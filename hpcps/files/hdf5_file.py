"""An HDF5 file of named arrays, written at disk speed and verified by checksum when read.

HDF5 only lays out the file. The arrays are written by plain system calls, which release the GIL. Any HDF5 tool can read
the result. A file is written once and never modified.
"""

from __future__ import annotations

import ctypes
import errno
import os
import re
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np

from hpcps.core.units import MiB
from hpcps.errors import StorageError
from hpcps.kernels import checksum, checksum_pieces
from hpcps.kernels.reference.columns import Array

__all__ = ["FileInfo", "as_os_error", "hdf5_version", "allocate_dataset", "read_file", "write_file"]


_PIECE_BYTES = 4 * MiB
_MAX_DIRTY_BYTES = 16 * MiB
"""How far the writer runs ahead of the disk."""
_LIBC = ctypes.CDLL(None, use_errno=True)
_WRITE_AND_WAIT = 7
"""The flags of sync_file_range(2)."""
_UNSUPPORTED = (errno.ENOSYS, errno.EINVAL, errno.EOPNOTSUPP, errno.EPERM)
_REASON = re.compile(r"error message = '([^']*)'")
"""Finds the operating system's error text inside an HDF5 error."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FileInfo:
    """The identity of a written file: its name within its directory, its size, and the checksum of all its bytes."""

    name: str
    num_bytes: int
    checksum: str


def hdf5_version() -> str:
    """The version of the HDF5 library that h5py bundles or was built against."""
    import h5py

    return str(h5py.version.hdf5_version)


def allocate_dataset(file: Any, name: str, *, shape: tuple[int, ...], dtype: np.dtype[Any]) -> int:
    """Create a contiguous dataset without writing to it; returns its offset in the file."""
    import h5py

    layout = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
    layout.set_layout(h5py.h5d.CONTIGUOUS)
    layout.set_alloc_time(h5py.h5d.ALLOC_TIME_EARLY)
    layout.set_fill_time(h5py.h5d.FILL_TIME_NEVER)
    return file.create_dataset(name, shape=shape, dtype=dtype, dcpl=layout).id.get_offset() or 0


@contextmanager
def as_os_error() -> Iterator[None]:
    """Convert an HDF5 write error into an ``OSError`` with the operating system's error text."""
    try:
        yield
    except (OSError, RuntimeError) as error:
        reason = _REASON.search(str(error))
        raise OSError(errno.EIO, reason[1] if reason else str(error)) from error


def write_file(path: Path, arrays: Mapping[str, Array]) -> FileInfo:
    """Write arrays to a file, replacing any existing one, and flush it to disk.

    Raises:
        OSError: there is no space, no permission or no such directory.
    """
    import h5py  # slow to import, and most jobs need it late or never

    places: list[tuple[int, Array]] = []
    with as_os_error(), h5py.File(path, "w", locking=False) as file:
        for name, array in arrays.items():
            if array.ndim == 0:
                file[name] = array
            else:
                places.append((allocate_dataset(file, name, shape=array.shape, dtype=array.dtype), array))
    with open(path, "r+b", buffering=0) as raw:
        total = checksum_pieces(_write_pieces(raw, places))
        os.fsync(raw.fileno())
    return FileInfo(name=path.name, num_bytes=path.stat().st_size, checksum=f"{total:016x}")


def read_file(folder: Path, facts: FileInfo) -> dict[str, Array]:
    """The arrays of a file, as read-only memory maps.

    Raises:
        StorageError: the file is unreadable, or differs from the one that was written.
    """
    import h5py

    path = folder / facts.name
    try:
        data = np.asarray(np.memmap(path, np.uint8, "r")) if path.stat().st_size else np.empty(0, np.uint8)
        if data.size != facts.num_bytes:
            raise StorageError(f"cannot use {path}: it has {data.size} bytes, need {facts.num_bytes}")
        if f"{checksum(data):016x}" != facts.checksum:
            raise StorageError(f"cannot use {path}: its checksum does not match")
        arrays: dict[str, Array] = {}
        with h5py.File(path, "r", locking=False) as file:

            def read(name: str, found: object) -> None:
                if isinstance(found, h5py.Dataset):
                    begin = found.id.get_offset() or 0
                    arrays[name] = data[begin : begin + found.nbytes].view(found.dtype).reshape(found.shape)

            file.visititems(read)
        return arrays
    except OSError as error:
        raise StorageError(f"cannot read {path}: {error.strerror or error}") from error


def _write_pieces(raw: BinaryIO, places: Sequence[tuple[int, Array]]) -> Iterator[Array]:
    """Write arrays at their offsets from the start of the file to its end, and yield each finished piece of it."""
    file = raw.fileno()
    file_bytes = os.fstat(file).st_size
    waiting = deque(
        (offset, np.ascontiguousarray(array).reshape(-1).view(np.uint8))
        for offset, array in sorted(places, key=lambda place: place[0])
        if array.size
    )
    for begin in range(0, file_bytes, _PIECE_BYTES):
        end = min(begin + _PIECE_BYTES, file_bytes)
        while waiting and waiting[0][0] < end:
            offset, data = waiting.popleft()
            num_written = os.pwrite(file, data[: end - offset].data, offset)
            if num_written < data.size:
                waiting.appendleft((offset + num_written, data[num_written:]))
        yield np.asarray(np.memmap(raw, np.uint8, "r", begin, end - begin))
        _release_cache(file, end)


def _release_cache(file: int, end: int) -> None:
    """Start the writeback of a file up to ``end``, and free its older pages: they would take the memory of training."""
    settled = end - _MAX_DIRTY_BYTES
    if settled > 0 and _LIBC.sync_file_range(file, ctypes.c_int64(0), ctypes.c_int64(settled), _WRITE_AND_WAIT):
        number = ctypes.get_errno()
        if number not in _UNSUPPORTED:  # a write error is reported once, so fsync would not repeat it
            raise OSError(number, os.strerror(number))
    os.posix_fadvise(file, 0, end, os.POSIX_FADV_DONTNEED)
