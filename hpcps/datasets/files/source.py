"""What all file formats share: naming columns, noticing a changed file, and turning a block's rows into samples."""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa

from hpcps.datasets.files.cells import convert
from hpcps.datasets.files.columns import Fields, find_name, stored_names
from hpcps.datasets.files.order import Piece, Selection
from hpcps.datasets.files.table import Table, to_table
from hpcps.errors import DataError

__all__ = ["MAX_BLOCK_BYTES", "Block", "Rows", "Source"]

MAX_BLOCK_BYTES = 1 << 26
"""Bounds what a worker skips when it takes over a lane."""
_NUM_PROBES = 8
_PROBE_BYTES = 8192


class Block(NamedTuple):
    """Consecutive rows of a file that can be read without those before them.

    Args:
        span: its row groups or bytes; None: all.
        rows: their numbers in the file, from 0.
        first_line: the file's lines before it, from the first one after the header.
    """

    span: range | None
    rows: range
    first_line: int


class Rows(NamedTuple):
    """Some stored rows: how many, their size, a function that returns their columns, and one that locates a row."""

    size: int
    num_bytes: int
    parse: Callable[[], Sequence[Any]]
    place: Callable[[int], str]


class Source(ABC):
    """One file. It is open only while it is read.

    Attributes:
        digest: a hash of its size and of evenly spaced parts; independent of its name.
        header: the names of its own columns; empty if the file is.
        forms: for each of them that has a stored type, what `cells.form_of` says of that.
        partition: the columns that only its folders' names hold, with their values.
    """

    decimal = "."

    def __init__(self, path: Path, *, is_gzip: bool) -> None:
        self.path = path
        self.is_gzip = is_gzip
        self.num_bytes = path.stat().st_size
        self.header: list[str] = []
        self.forms: Mapping[str, str] = {}
        self.partition: Mapping[str, str | None] = {}
        self._modified_ns = path.stat().st_mtime_ns
        self.digest = _digest(path)

    @abstractmethod
    def spans(self, lane_bytes: int) -> Sequence[range | None]:
        """Split the file into several blocks for a lane of this size, as far as its format allows."""

    @abstractmethod
    def count(self, span: range | None) -> tuple[int, int]:
        """Return the rows and lines of a block; -1 rows if the file must be one block."""

    @abstractmethod
    def _rows(self, block: Block, names: list[str], max_rows: int) -> Iterator[Rows]:
        """Yield some columns of a block. ``max_rows`` is a hint for how many rows to read at a time."""

    def find(self, name: str) -> str:
        """Return a column's name as this file spells it."""
        names = [*self.header, *self.partition]
        found = [name] if names.count(name) == 1 else [names[at] for at in find_name(name, names)]
        if len(found) != 1:
            raise DataError(
                f"cannot read {self.path}: it has {len(found) or 'no'} columns named {name!r}, need one; its columns"
                f" are {names!r:.400}; correct columns=, or pass names= for a text file without a header"
            )
        return found[0]

    def pieces(self, block: Block, selection: Selection, fields: Fields, *, max_rows: int) -> Iterator[Piece]:
        """Yield the samples of a block."""
        spellings = {name: self.find(name) for name in stored_names(fields)}
        own = sorted(set(spellings.values()) - set(self.partition))

        def decode(rows: range, stored: Rows) -> Table:
            cells = dict(zip(own, stored.parse(), strict=True))
            cells |= {key: pa.repeat(pa.scalar(each, pa.string()), len(rows)) for key, each in self.partition.items()}
            named = {name: cells[spelling] for name, spelling in spellings.items()}
            return selection.apply(rows, to_table(convert(named, fields, place=stored.place, decimal=self.decimal)))

        rows = block.rows[:0]
        is_touched = not self.path.exists() or self.path.stat().st_mtime_ns != self._modified_ns
        if not is_touched or (self.path.exists() and _digest(self.path) == self.digest):
            for stored in self._rows(block, own, max_rows):
                rows = range(rows.stop, rows.stop + stored.size)
                if rows.stop > block.rows.stop:
                    break
                yield Piece(selection.count(rows), stored.num_bytes, partial(decode, rows, stored))
        if rows.stop != block.rows.stop:
            raise DataError(
                f"cannot read {self.path}: it was changed or removed after the FileDataset was made; make the dataset"
                " once its files are complete"
            )


def _digest(path: Path) -> bytes:
    num_bytes = path.stat().st_size
    digest = hashlib.sha256(b"%d" % num_bytes)
    with path.open("rb", buffering=0) as file:
        for index in range(_NUM_PROBES):
            file.seek(max(0, num_bytes - _PROBE_BYTES) * index // (_NUM_PROBES - 1))
            digest.update(file.read(_PROBE_BYTES))
    return digest.digest()
