"""A point-in-time snapshot of a server's embedding rows, copied in chunks while training continues."""

from __future__ import annotations

import mmap
import os
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from hpcps import kernels
from hpcps.comm.channel import Array
from hpcps.core.units import MiB

__all__ = ["RowSnapshot"]

_CHUNK_BYTES = 4 * MiB
"""A lookup may have to wait for one chunk, which takes 2 to 4 ms."""


@dataclass(slots=True)
class _Table:
    """The copy of one table. ``arrays`` are ids, values and optimizer state; ``widths`` their elements per row."""

    table: kernels.RowTable
    widths: tuple[int, ...]
    arrays: list[Array]
    num_copied: int = 0


class RowSnapshot:
    """The rows as they are when this object is created.

    Args:
        tables: each table with its number of values and of optimizer state values per row.
        metadata: further arrays for the checkpoint file, by name.
        directory: where the copy is kept on disk; empty: in memory.

    Raises:
        OSError: there is not enough disk space.
    """

    def __init__(
        self, tables: Sequence[tuple[kernels.RowTable, int, int]], metadata: Mapping[str, Array], directory: str
    ) -> None:
        self._metadata = metadata
        self._directory = directory
        self._files: list[mmap.mmap] = []
        self._tables = []
        for table, dim, state_dim in tables:
            sizes = [table.num_touched * width for width in (1, dim, state_dim)]
            arrays = [self._allocate(size, dtype) for size, dtype in zip(sizes, ("i8", "f4", "f4"), strict=True)]
            self._tables.append(_Table(table, (1, dim, state_dim), arrays))
        for table, *_ in tables:
            table.begin_copy()

    @property
    def in_progress(self) -> bool:
        """True until all rows are copied."""
        return any(each.num_copied < each.arrays[0].size for each in self._tables)

    def copy_chunk(self) -> None:
        """Copy the next chunk."""
        each = next(each for each in self._tables if each.num_copied < each.arrays[0].size)
        begin = each.num_copied
        end = each.num_copied + _CHUNK_BYTES // (4 * sum(each.widths))
        widths = zip(each.arrays, each.widths, strict=True)
        each.num_copied += each.table.copy(*(array[begin * width : end * width] for array, width in widths))
        for file in self._files:
            file.madvise(mmap.MADV_DONTNEED)  # the written pages stay in the file

    def arrays(self) -> dict[str, Array]:
        """The copy, keyed by the dataset names of the checkpoint file. Ids are unordered."""
        names = "ids", "values", "state"
        return dict(self._metadata) | {
            f"tables/{index}/{name}": array
            for index, each in enumerate(self._tables)
            for name, array in zip(names, each.arrays, strict=True)
        }

    def _allocate(self, size: int, dtype: str) -> Array:
        if not self._directory or not size:
            return np.empty(size, dtype)
        num_bytes = size * np.dtype(dtype).itemsize
        with tempfile.TemporaryFile(dir=self._directory) as file:
            os.posix_fallocate(file.fileno(), 0, num_bytes)
            self._files.append(mmap.mmap(file.fileno(), num_bytes))
        return np.frombuffer(self._files[-1], dtype)
