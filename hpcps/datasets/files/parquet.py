"""Parquet files. A block is a run of row groups, of which only the needed columns are read, a page at a time."""

from __future__ import annotations

import gzip
import itertools
import sys
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from hpcps.datasets.files.cells import form_of
from hpcps.datasets.files.source import MAX_BLOCK_BYTES, Block, Rows, Source
from hpcps.errors import DataError

__all__ = ["ParquetSource"]

_BLOCKS_PER_LANE = 8
"""More blocks shuffle better, and fewer parse the footer less often."""
_WHOLE_PIECES = 4
"""A row group of up to this many pieces is read at once: its pages and dictionaries would take as much memory."""
_OPTIONS = {"buffer_size": 1 << 16, "pre_buffer": False, "page_checksum_verification": True}


class ParquetSource(Source):
    """A Parquet file. Of its footer, only the names, forms and row counts stay in memory."""

    def __init__(self, path: Path, *, is_gzip: bool) -> None:
        super().__init__(path, is_gzip=is_gzip)
        with self._open("") as file:
            self.header = [sys.intern(name) for name in file.schema_arrow.names]
            sizes = [file.metadata.row_group(index).num_rows for index in range(file.num_row_groups)]
            # pandas gives the columns of an empty frame arbitrary types.
            forms = (sys.intern(form_of(each)) if any(sizes) else "null" for each in file.schema_arrow.types)
            self.forms = dict(zip(self.header, forms, strict=True))
        self._starts = [0, *itertools.accumulate(sizes)]

    def spans(self, lane_bytes: int) -> list[range]:
        groups = range(len(self._starts) - 1)
        block_bytes = self.num_bytes if self.is_gzip else min(MAX_BLOCK_BYTES, lane_bytes // _BLOCKS_PER_LANE)
        step = max(1, len(groups) * block_bytes // self.num_bytes)
        return [groups[first : first + step] for first in groups[::step]]

    def count(self, span: range | None) -> tuple[int, int]:
        assert span is not None
        return self._starts[span.stop] - self._starts[span.start], 0

    def _rows(self, block: Block, names: list[str], max_rows: int) -> Iterator[Rows]:
        row = block.rows.start
        if len(block.rows) <= _WHOLE_PIECES * max_rows and len(block.span or ()) == 1:
            max_rows = len(block.rows)
        with self._open(f"rows {row + 1} to {block.rows.stop} of ") as file:
            for batch in file.iter_batches(max_rows, block.span, names, use_threads=False):
                columns = [batch.column(name) for name in names]
                yield Rows(len(batch), batch.get_total_buffer_size(), columns.copy, partial(self._place, row))
                row += len(batch)
            if row < block.rows.stop:
                raise EOFError("a column ends early")

    def _place(self, first: int, row: int) -> str:
        return f"row {first + row + 1} of {self.path}"

    @contextmanager
    def _open(self, rows: str) -> Iterator[Any]:
        try:
            stored = pa.BufferReader(gzip.decompress(self.path.read_bytes())) if self.is_gzip else self.path
            # Spark's INT96 timestamps hold microseconds. As nanoseconds, the year 9999 would silently overflow.
            with pq.ParquetFile(stored, coerce_int96_timestamp_unit="us", **_OPTIONS) as file:
                yield file
        except (OSError, EOFError, zlib.error, pa.ArrowInvalid, pa.ArrowNotImplementedError) as error:
            problem = " ".join(str(error).split())
            raise DataError(f"cannot read {rows}{self.path}: {problem}; copy or write the file again") from error
