"""CSV and TSV files. A block is the lines that start in a range of bytes.

A file is one block if it must be read from its start: if it is gzipped, is not UTF-8, or has cells that span lines.
"""

from __future__ import annotations

import codecs
import gzip
import io
import itertools
import re
import sys
import zlib
from collections.abc import Generator, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
from pyarrow import csv

from hpcps.errors import DataError
from hpcps.torch.files.cells import convert
from hpcps.torch.files.columns import Column, Fields, stored_names
from hpcps.torch.files.dialect import TextOptions, find_dialect
from hpcps.torch.files.source import Block, Count, Piece, Source
from hpcps.torch.files.table import Array, Table

__all__ = ["Records", "TextSource", "find_records"]

_PIECE_BYTES = 1 << 20
_MIN_BLOCK_BYTES = 1 << 18
_MAX_ROW_BYTES = 1 << 24
_HEAD_LINES = 32
"""The header is searched in this many lines that are not blank."""
_DAMAGE = (OSError, EOFError, zlib.error)


class TextSource(Source):
    """A delimited text file, whose first bytes after decompression are ``head``."""

    def __init__(self, path: Path, options: TextOptions, *, fields: Fields, head: bytes, is_gzip: bool) -> None:
        super().__init__(path, is_gzip=is_gzip)
        self._decimal = options.decimal
        self._encoding = "utf-8" if head.startswith(codecs.BOM_UTF8) else codecs.lookup(options.encoding).name
        if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            self._encoding = "utf-16"
        elif b"\0" in head[:16] and self._encoding == "utf-8":
            raise DataError(
                f"cannot read {path}: need Parquet or UTF-8 text, plain or gzipped; unpack it, or pass its encoding="
            )
        self._is_recoded = self._encoding != "utf-8" or head.count(b"\r") > 2 * head.count(b"\n")
        lines = self._first_lines()
        texts = [line.decode("utf-8-sig", errors="replace") for line in lines]
        self._separator, header, self._num_skipped = find_dialect(texts, options, fields=fields, path=path)
        self.header = [sys.intern(str(name)) for name in header]
        self._start = sum(map(len, lines[: self._num_skipped]))
        if not self._start and lines and lines[0].startswith(codecs.BOM_UTF8):
            self._start = len(codecs.BOM_UTF8)

    def complete(self, column: Column) -> Column:
        return replace(column, kind=column.kind or "float")

    def blocks(self, block_bytes: int) -> list[Block]:
        step = max(block_bytes, _MIN_BLOCK_BYTES)
        if self.is_gzip or self._is_recoded or self.num_bytes <= step:
            return [Block(self, None)]
        return [Block(self, range(start, start + step)) for start in range(self._start, self.num_bytes, step)]

    def count(self, block: Block) -> Count:
        count = Count(0, 0)
        for _, records in self._records(block):
            if records.has_odd_quotes and block.span is not None:
                return Count(-1, 0)
            count = Count(count.num_rows + len(records.lines), count.num_lines + records.num_lines)
        return count

    def pieces(self, block: Block, fields: Fields, *, start: int, max_rows: int) -> Generator[Piece]:
        positions = {name: str(self.position(name)) for name in stored_names(fields)}
        row = block.first_row
        for line, records in self._records(block):
            rows = range(row, row + len(records.lines))
            yield Piece(rows, len(records.data), partial(self._decode, records, line, fields, positions))
            row = rows.stop

    def _first_lines(self) -> list[bytes]:
        lines = []
        num_used = 0
        rest = b""
        for chunk in self._whole(1 << 14):
            *complete, rest = (rest + chunk).split(b"\n")
            for line in complete:
                lines.append(line + b"\n")
                num_used += bool(line.strip(b" \t\r,;|\x01"))
                if num_used == _HEAD_LINES:
                    return lines
        return [*lines, rest]

    def _whole(self, chunk_bytes: int) -> Iterator[bytes]:
        """Yield the file as UTF-8."""
        decoder = io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(self._encoding)(), translate=True)
        try:
            with self._open() as file:
                while chunk := file.read(chunk_bytes):
                    yield decoder.decode(chunk).encode() if self._is_recoded else chunk
            yield decoder.decode(b"", final=True).encode()
        except (*_DAMAGE, UnicodeError) as error:
            remedy = "pass its encoding=" if isinstance(error, UnicodeError) else "copy the file again"
            raise DataError(f"cannot read line {self._damaged_line()} of {self.path}: {error}; {remedy}") from error

    def _damaged_line(self) -> int:
        """Read the file again in small steps, because a large read that fails returns nothing."""
        decoder = codecs.getincrementaldecoder(self._encoding if self._is_recoded else "latin-1")()
        line = 1
        try:
            with self._open() as file:
                while chunk := file.read1(4096):
                    line += decoder.decode(chunk).count("\n")
        except UnicodeDecodeError as error:
            line += error.object[: error.start].count(b"\n")
        except (*_DAMAGE, UnicodeError):
            pass
        return line

    def _open(self) -> io.BufferedIOBase:
        return gzip.open(self.path) if self.is_gzip else self.path.open("rb")

    def _chunks(self, span: range | None) -> Iterator[bytes]:
        if span is None:
            skip = self._start
            for chunk in self._whole(_PIECE_BYTES):
                yield chunk[skip:]
                skip = max(0, skip - len(chunk))
            return
        with self._open() as file:
            file.seek(max(self._start, span.start - 1))
            if span.start > self._start:
                file.readline()
            while chunk := file.read(max(0, min(_PIECE_BYTES, span.stop - file.tell()))):
                yield chunk if chunk.endswith(b"\n") else chunk + file.readline()

    def _records(self, block: Block) -> Iterator[tuple[int, Records]]:
        """Yield the rows of a block, with the number of the line from which they count."""
        line = 1 + self._num_skipped + block.first_line
        rest = b""
        for chunk in itertools.chain(self._chunks(block.span), [None]):
            if (chunk is None and not rest) or len(rest) > _MAX_ROW_BYTES:
                break
            records = find_records(rest + (b"\n" if chunk is None else chunk), self._separator.encode())
            yield line, records
            line += records.num_lines
            rest = records.rest
        if rest:
            raise DataError(f"cannot read line {line} of {self.path}: a quote is not closed; correct the file")

    def _decode(self, records: Records, line: int, fields: Fields, positions: Mapping[str, str]) -> Table:
        def place(row: int) -> str:
            return f"line {line + records.lines[min(row, len(records.lines) - 1)]} of {self.path}"

        needed = sorted(set(positions.values()))
        try:
            parsed = self._parse(records.data, needed)
        except pa.ArrowInvalid as error:
            invalid: list[Any] = []
            self._parse(records.data.decode(errors="replace").encode(), needed, invalid)
            raise DataError(
                f"cannot read {place(invalid[0].number - 1)}: it has {invalid[0].actual_columns} fields separated by"
                f" {self._separator!r}, need {len(self.header)}; correct the file"
            ) from error
        if len(parsed) != len(records.lines):
            raise DataError(
                f"cannot read {place(0)} or one of the next {records.num_lines} lines: it has a stray quote or carriage"
                " return; correct the file"
            )
        cells = {name: parsed.column(position).combine_chunks() for name, position in positions.items()}
        return convert(cells, fields, place=place, decimal=self._decimal)

    def _parse(self, data: bytes, needed: list[str], invalid: list[Any] | None = None) -> Any:
        """Split rows into cells. Those with a wrong number of cells are added to ``invalid``, if that is given."""

        def collect(row: Any) -> str:
            assert invalid is not None
            invalid.append(row)
            return "skip"

        names = [str(position) for position in range(len(self.header))]
        types = dict.fromkeys(needed, pa.binary())
        handler = None if invalid is None else collect
        return csv.read_csv(
            pa.BufferReader(data),
            csv.ReadOptions(use_threads=False, block_size=len(data) + 1, column_names=names),
            csv.ParseOptions(delimiter=self._separator, newlines_in_values=True, invalid_row_handler=handler),
            csv.ConvertOptions(include_columns=needed, column_types=types, null_values=[""], strings_can_be_null=True),
        )


@dataclass(frozen=True, slots=True)
class Records:
    """The complete rows at the start of a buffer.

    Args:
        data: their text, without blank rows.
        lines: the line of the buffer on which each starts, from 0.
        num_lines: the lines that they and the blank rows take.
        rest: the buffer from the first row that is not complete.
        has_odd_quotes: a cell may span lines.
    """

    data: bytes
    lines: Array
    num_lines: int
    rest: bytes
    has_odd_quotes: bool


def find_records(data: bytes, separator: bytes) -> Records:
    """Find the rows of a buffer that starts with one. Rows of only spaces and separators are blank."""
    codes = np.frombuffer(data, np.uint8)
    ends = np.flatnonzero(codes == ord("\n"))
    last_lines = np.arange(len(ends))
    has_odd_quotes = b'"' in data and bool((np.searchsorted(np.flatnonzero(codes == ord('"')), ends) & 1).any())
    if has_odd_quotes:
        last_lines = np.flatnonzero(np.searchsorted(_quoted_bounds(data, separator), ends, side="right") % 2 == 0)
        ends = ends[last_lines]
    starts = np.concatenate([[0], ends + 1])
    lines = np.concatenate([[0], last_lines + 1])
    stop = int(starts[-1])
    is_content = np.ones(256, bool)
    is_content[list(b" \t\r\n\x1a" + separator)] = False
    is_kept = is_content[codes[starts[:-1]]]
    if not is_kept.all():
        is_kept = np.logical_or.reduceat(is_content[codes[:stop]], starts[:-1])
    kept = data[:stop] if is_kept.all() else codes[:stop][np.repeat(is_kept, np.diff(starts))].tobytes()
    return Records(kept, lines[:-1][is_kept], int(lines[-1]), data[stop:], has_odd_quotes)


def _quoted_bounds(data: bytes, separator: bytes) -> list[int]:
    """Return the start and end of each quoted cell that spans lines. Quotes within an unquoted cell are text."""
    bounds: list[int] = []
    for cell in re.finditer(rb'"(?<![^\n%b]")[^"]*(?:""[^"]*)*(?:"|\Z)' % re.escape(separator), data):
        if b"\n" in cell[0]:
            if data[cell.end() : cell.end() + 1] not in (separator, b"\r", b"\n"):
                return [*bounds, cell.start()]  # not closed; it must not swallow the rows up to another cell's quote
            bounds += cell.span()
    return bounds
