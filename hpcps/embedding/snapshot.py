"""All rows that a server has at one moment, copied piece by piece while steps go on."""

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

_PIECE_BYTES = 4 * MiB
"""Whoever asks for rows may have to wait for one piece, 2 to 4 ms."""


@dataclass(slots=True)
class _Table:
    """Arrays are ids, values and state, of which each row has as many numbers as widths say."""

    table: kernels.RowTable
    widths: tuple[int, ...]
    arrays: list[Array]
    num_copied: int = 0


class RowSnapshot:
    """Its making is the moment.

    Args:
        tables: each with the numbers of a row, and of what the optimizer remembers of it.
        about: what else a file has of them, by name.
        folder: where the copy lies, on a disk; empty: in memory.

    Raises:
        OSError: there is no room.
    """

    def __init__(
        self, tables: Sequence[tuple[kernels.RowTable, int, int]], about: Mapping[str, Array], folder: str
    ) -> None:
        self._about = about
        self._folder = folder
        self._files: list[mmap.mmap] = []
        self._tables = []
        for table, dim, state_dim in tables:
            sizes = [table.num_touched * width for width in (1, dim, state_dim)]
            arrays = [self._room(size, kind) for size, kind in zip(sizes, ("i8", "f4", "f4"), strict=True)]
            self._tables.append(_Table(table, (1, dim, state_dim), arrays))
        for table, *_ in tables:
            table.begin_copy()

    @property
    def under_way(self) -> bool:
        """True until all are copied."""
        return any(each.num_copied < each.arrays[0].size for each in self._tables)

    def resume_from(self) -> None:
        """Copy another piece."""
        each = next(each for each in self._tables if each.num_copied < each.arrays[0].size)
        begin, end = each.num_copied, each.num_copied + _PIECE_BYTES // (4 * sum(each.widths))
        widths = zip(each.arrays, each.widths, strict=True)
        each.num_copied += each.table.copy(*(array[begin * width : end * width] for array, width in widths))
        for file in self._files:
            file.madvise(mmap.MADV_DONTNEED)  # what was written is in the file

    def arrays(self) -> dict[str, Array]:
        """The copy under names of a file; ids are in no order."""
        names = "ids", "values", "state"
        return dict(self._about) | {
            f"tables/{index}/{name}": array
            for index, each in enumerate(self._tables)
            for name, array in zip(names, each.arrays, strict=True)
        }

    def _room(self, size: int, kind: str) -> Array:
        if not self._folder or not size:
            return np.empty(size, kind)
        num_bytes = size * np.dtype(kind).itemsize
        with tempfile.TemporaryFile(dir=self._folder) as file:
            os.posix_fallocate(file.fileno(), 0, num_bytes)
            self._files.append(mmap.mmap(file.fileno(), num_bytes))
        return np.frombuffer(self._files[-1], kind)
