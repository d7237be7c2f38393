"""Parquet files. A block is a run of row groups, of which only the needed columns are read, a page at a time."""

from __future__ import annotations

import gzip
import itertools
import sys
import zlib
from bisect import bisect_right
from collections.abc import Generator
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from hpcps.errors import DataError
from hpcps.torch.files.cells import convert, is_list, kind_of
from hpcps.torch.files.columns import Column, Fields, stored_names
from hpcps.torch.files.source import Block, Count, Piece, Source

__all__ = ["ParquetSource"]

_DAMAGE = (OSError, EOFError, zlib.error, pa.ArrowInvalid, pa.ArrowNotImplementedError)
_WHOLE_PIECES = 4
"""A row group of up to this many pieces is read at once: its pages and dictionaries would take as much memory."""
_BUFFER_BYTES = 1 << 16


class ParquetSource(Source):
    """A Parquet file. Of its footer, only the names and the row counts stay in memory."""

    def __init__(self, path: Path, *, is_gzip: bool) -> None:
        super().__init__(path, is_gzip=is_gzip)
        with self._open() as file:
            self.header = [sys.intern(name) for name in file.schema_arrow.names]
            sizes = [file.metadata.row_group(index).num_rows for index in range(file.num_row_groups)]
        self._starts = [0, *itertools.accumulate(sizes)]

    def complete(self, column: Column) -> Column:
        types = [self._types[self.position(name)] for name in column.stored]
        kinds = set(map(kind_of, types))
        if column.kind is None and "hash" in kinds and len(kinds) > 1:
            raise DataError(f"cannot read {column.names} of {self.path}: they mix text and numbers; pass their kind")
        kind = column.kind or ("float" if len(kinds) > 1 else kinds.pop())
        return replace(column, kind=kind, split=column.split or ("," if any(map(is_list, types)) else None))

    def blocks(self, block_bytes: int) -> list[Block]:
        groups = range(len(self._starts) - 1)
        step = max(1, len(groups) if self.is_gzip else len(groups) * block_bytes // self.num_bytes)
        blocks = [Block(self, groups[first : first + step]) for first in groups[::step]]
        return [replace(block, count=self.count(block)) for block in blocks]

    def count(self, block: Block) -> Count:
        assert block.span is not None
        return Count(self._starts[block.span.stop] - self._starts[block.span.start], 0)

    def pieces(self, block: Block, fields: Fields, *, start: int, max_rows: int) -> Generator[Piece]:
        assert block.span is not None
        exact = set(self.header)
        names = {name: name if name in exact else self.header[self.position(name)] for name in stored_names(fields)}
        groups = range(bisect_right(self._starts, start) - 1, block.span.stop)
        row = self._starts[groups.start]
        stop = self._starts[groups.stop]
        if stop - row <= _WHOLE_PIECES * max_rows and len(groups) == 1:
            max_rows = stop - row
        with self._open() as file:
            try:
                for batch in file.iter_batches(max_rows, groups, sorted(set(names.values())), use_threads=False):
                    cells = {name: batch.column(stored) for name, stored in names.items()}
                    decode = partial(convert, cells, fields, place=partial(self._place, row))
                    yield Piece(range(row, row + len(batch)), batch.get_total_buffer_size(), decode)
                    row += len(batch)
                if row != stop:
                    raise EOFError("a column ends early")
            except _DAMAGE as error:
                raise DataError(
                    f"cannot read rows {row + 1} to {min(stop, row + max_rows)} of {self.path}:"
                    f" {' '.join(str(error).split())}; copy or write the file again"
                ) from error

    @cached_property
    def _types(self) -> list[Any]:
        with self._open() as file:
            return list(file.schema_arrow.types)

    def _place(self, first: int, row: int) -> str:
        return f"row {first + row + 1} of {self.path}"

    def _open(self) -> Any:
        try:
            file = pa.BufferReader(gzip.decompress(self.path.read_bytes())) if self.is_gzip else self.path
            return pq.ParquetFile(file, buffer_size=_BUFFER_BYTES, pre_buffer=False, page_checksum_verification=True)
        except _DAMAGE as error:
            raise DataError(f"cannot read {self.path}: {error}; copy or write the file again") from error
