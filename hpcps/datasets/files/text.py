"""CSV and TSV files. A block is the lines that start in a range of bytes.

A file is one block if it must be read from its start: if it is gzipped, is not UTF-8, or has cells that span lines.
Other kinds of quoting are first rewritten as that of RFC 4180. A cell that starts with a quote and breaks those rules
is refused, because Arrow would drop its quotes or join rows.
"""

from __future__ import annotations

import codecs
import gzip
import io
import itertools
import re
import sys
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import csv

from hpcps.datasets.files.columns import Fields, find_name, stored_names
from hpcps.datasets.files.source import MAX_BLOCK_BYTES, Block, Rows, Source
from hpcps.datasets.files.table import Array, from_buffers
from hpcps.errors import DataError

__all__ = ["TextOptions", "TextSource"]

_PIECE_BYTES = 1 << 20
_BLOCKS_PER_LANE = 32
_MIN_COLUMN_BYTES = 1 << 16
"""A block has at least this much for each column, since converting a column costs some calls however short it is."""
_MAX_ROW_BYTES = 1 << 24
_HEAD_LINES = 32
"""The header is searched in this many lines that are not blank."""
_SEPARATORS = "\t,;|\x01"
_VALUE = re.compile(r"|[-+]?[.,]?\d.*|true|false|#?n/?a|nan|null|none|\\n|[-+]?inf|\[.*", re.IGNORECASE)
"""What a column of numbers may hold, as opposed to its name."""
_OPENING = rb'"(?<![^\n%b]")'
"""A quote at the start of a cell, given the separator. Quotes within an unquoted cell are text."""


@dataclass(frozen=True, slots=True)
class TextOptions:
    """The arguments of ``FileDataset`` that concern text files."""

    names: Sequence[str] | None
    header: bool | None
    separator: str | None
    quoting: str | None
    decimal: str
    encoding: str

    def __post_init__(self) -> None:
        if self.separator is not None and (len(self.separator.encode()) != 1 or self.separator in '"\r\n'):
            raise DataError(f"cannot use the separator {self.separator!r}; need one ASCII character, such as ';'")
        if self.quoting not in (None, "csv", "backslash", "none"):
            raise DataError(f"cannot use quoting={self.quoting!r}; need 'csv', 'backslash' or 'none'")
        if self.decimal not in (".", ","):
            raise DataError(f"cannot use decimal={self.decimal!r}; need '.' or ','")
        if self.header is False and self.names is None:
            raise DataError("cannot name the columns of files without a header; pass names=")
        try:
            codecs.lookup(self.encoding)
        except LookupError as error:
            raise DataError(f"cannot use the encoding {self.encoding!r}; need one of Python's, as 'cp1252'") from error


class _Records(NamedTuple):
    """Complete rows without the blank ones, the line of its block on which each starts, and the line after them."""

    data: bytes
    lines: Array
    end_line: int


class _Uncuttable(Exception):
    """A block has something that only a scan from the start of its file can judge."""


class TextSource(Source):
    """A delimited text file, whose first bytes after decompression are ``head``."""

    def __init__(self, path: Path, options: TextOptions, *, fields: Fields, head: bytes, is_gzip: bool) -> None:
        super().__init__(path, is_gzip=is_gzip)
        self.decimal = options.decimal
        self._quoting = options.quoting
        self._encoding = "utf-8" if head.startswith(codecs.BOM_UTF8) else codecs.lookup(options.encoding).name
        if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            self._encoding = "utf-16"
        elif self._encoding == "utf-8" and (b"\0" in head[:16] or head.startswith(b"BZh91AY")):
            raise DataError(
                f"cannot read {path}: need Parquet or UTF-8 text, plain or gzipped; unpack it, or pass its encoding="
            )
        self._is_recoded = self._encoding != "utf-8" or head.count(b"\r") > 2 * head.count(b"\n")
        lines = self._first_lines()
        texts = [_to_bytes(line).decode("utf-8-sig", errors="replace") for line in lines]
        separator, header, self._num_skipped = _find_dialect(texts, options, fields=fields, path=path)
        self._separator = separator.encode()
        self.header = [sys.intern(str(name)) for name in header]
        mark_length = head.startswith(codecs.BOM_UTF8) * (1 if self._is_recoded else len(codecs.BOM_UTF8))
        self._start = sum(map(len, lines[: self._num_skipped])) or mark_length

    def spans(self, lane_bytes: int) -> Sequence[range | None]:
        least = min(_PIECE_BYTES, _MIN_COLUMN_BYTES * len(self.header))
        step = min(MAX_BLOCK_BYTES, max(least, lane_bytes // _BLOCKS_PER_LANE))
        if self.is_gzip or self._is_recoded or self.num_bytes <= step:
            return [None]
        return [range(start, start + step) for start in range(self._start, self.num_bytes, step)]

    def count(self, span: range | None) -> tuple[int, int]:
        try:
            counts = [(0, 0), *((len(each.lines), each.end_line) for each in self._records(span, is_by_line=False))]
        except _Uncuttable:
            return -1, 0
        return sum(num_rows for num_rows, _ in counts), counts[-1][1]

    def _rows(self, block: Block, names: list[str], max_rows: int) -> Iterator[Rows]:
        for records in self._records(block.span, is_by_line=block.span is not None):
            place = partial(self._place, block.first_line + records.lines)
            yield Rows(len(records.lines), len(records.data), partial(self._parse, records, names, place), place)

    def _place(self, lines: Array | list[int], row: int) -> str:
        return f"line {1 + self._num_skipped + lines[min(row, len(lines) - 1)]} of {self.path}"

    @contextmanager
    def _open(self) -> Iterator[Any]:
        """Open the file as bytes if it is UTF-8, which Arrow parses as it is, and else as text."""
        try:
            with gzip.open(self.path) if self.is_gzip else self.path.open("rb") as file:
                yield io.TextIOWrapper(file, self._encoding) if self._is_recoded else file
        except (OSError, EOFError, zlib.error, UnicodeError) as error:
            remedy = "pass its encoding=" if isinstance(error, UnicodeError) else "copy the file again"
            raise DataError(f"cannot read {self.path}: {error}; {remedy}") from error

    def _first_lines(self) -> list[Any]:
        lines = []
        num_used = 0
        with self._open() as file:
            while num_used < _HEAD_LINES and (line := file.readline(_MAX_ROW_BYTES + 1)):
                lines.append(line)
                num_used += bool(_to_bytes(line).strip(b" \r\n" + _SEPARATORS.encode()))
                if len(line) > _MAX_ROW_BYTES:
                    raise _too_long(f"line {len(lines)} of {self.path}")
        return lines

    def _chunks(self, span: range | None) -> Iterator[bytes]:
        """Yield the lines of a block as UTF-8. A chunk ends with a line, unless that is too long or the file's last."""
        with self._open() as file:
            if span is not None and span.start > self._start:
                file.seek(span.start - 1)
                file.readline(len(span) + 1)
            else:
                file.read(self._start)
            while (size := _PIECE_BYTES if span is None else min(_PIECE_BYTES, span.stop - file.tell())) > 0:
                if not (chunk := file.read(size - 1) + file.readline(_MAX_ROW_BYTES + 1)):
                    return
                yield _to_bytes(chunk)

    def _records(self, span: range | None, *, is_by_line: bool) -> Iterator[_Records]:
        """Yield the rows of a block, except those of only spaces and separators.

        ``is_by_line``: counting has shown that each line is a row with valid quotes.
        """
        is_content = np.ones(256, bool)
        is_content[list(b" \t\r\n\x1a" + self._separator)] = False
        line = 0
        rest = b""
        for chunk in self._chunks(span):
            stored = rest + chunk + b"\n" * (not chunk.endswith(b"\n"))
            data = _requote(stored, self._separator, self._quoting)
            codes = np.frombuffer(data, np.uint8)
            starts, lines = self._find_rows(data, has_quotes=not is_by_line and b'"' in data)
            rest = stored.split(b"\n", lines[-1])[-1] if starts[-1] < len(data) else b""
            if span is not None and (rest or lines[-1] >= len(lines)):
                raise _Uncuttable
            is_kept = is_content[codes[starts[:-1]]]
            if not is_kept.all():
                is_kept = np.logical_or.reduceat(is_content[codes[: starts[-1]]], starts[:-1])
            kept = data[: starts[-1]]
            if not is_kept.all():
                kept = codes[: starts[-1]][np.repeat(is_kept, np.diff(starts))].tobytes()
            yield _Records(kept, line + lines[:-1][is_kept], line := line + int(lines[-1]))
            if len(rest) > _MAX_ROW_BYTES:
                break
        if rest.find(b"\n") >= _MAX_ROW_BYTES:
            raise _too_long(self._place([line], 0))
        if rest:
            raise DataError(
                f"cannot read {self._place([line], 0)}: a quote is not closed at the end of its cell, or only in a"
                ' later row; pass quoting="none" if quotes are ordinary text, "backslash" if Spark wrote the file, or'
                ' "csv" if quoted cells span lines; or correct the file'
            )

    def _find_rows(self, data: bytes, *, has_quotes: bool) -> tuple[Array, Array]:
        """Return the byte and the line at which each row starts, up to the first row that is incomplete or refused."""
        starts = np.concatenate([[0], np.flatnonzero(np.frombuffer(data, np.uint8) == ord("\n")) + 1])
        lines = np.arange(len(starts))
        if has_quotes:
            # Programs that join cells by other marks than commas seldom quote. Two stray quotes that join rows into one
            # of the right length enclose a row's separators.
            most = len(self.header) - 1 if self._quoting is None and self._separator != b"," else len(data)
            bounds = _quoted_bounds(data, self._separator, max_cells=most)
            lines = lines[np.searchsorted(bounds, starts) % 2 == 0]
            starts = starts[lines]
        stop = 1 + np.argmax(np.append(np.diff(starts) > _MAX_ROW_BYTES, True))
        return starts[:stop], lines[:stop]

    def _parse(self, records: _Records, names: list[str], place: Any) -> list[Any]:
        positions = [str(self.header.index(name)) for name in names]
        numbered = [str(position) for position in range(len(self.header))]
        as_text = csv.ConvertOptions(
            check_utf8=False, include_columns=positions, null_values=[""], strings_can_be_null=True
        )
        as_text.column_types = dict.fromkeys(numbered, pa.string())
        try:
            parsed = csv.read_csv(
                pa.BufferReader(records.data),
                csv.ReadOptions(use_threads=False, block_size=len(records.data) + 1, column_names=numbered),
                csv.ParseOptions(delimiter=self._separator.decode(), newlines_in_values=True),
                as_text,
            )
        except pa.ArrowInvalid as error:
            if not (found := re.search(r"Row #(\d+): Expected \d+ columns, got (\d+)", str(error))):
                raise
            raise DataError(
                f"cannot read {place(int(found[1]) - 1)}: it has {found[2]} fields separated by"
                f" {self._separator.decode()!r}, need {len(self.header)}; correct the file, or pass its quoting="
            ) from error
        if len(parsed) != len(records.lines):
            raise DataError(f"cannot read {place(0)} or a later one: it has a stray carriage return; correct the file")
        return [parsed.column(position).chunk(0) for position in positions]


def _to_bytes(text: str | bytes) -> bytes:
    return text.encode() if isinstance(text, str) else text


def _too_long(place: str) -> DataError:
    return DataError(f"cannot read {place}: it is longer than {_MAX_ROW_BYTES >> 20} MiB; store such rows in Parquet")


def _requote(data: bytes, separator: bytes, quoting: str | None) -> bytes:
    """Rewrite the cells that start with a quote by the rules of RFC 4180. It keeps every line break."""
    opening = _OPENING % re.escape(separator)
    if quoting == "none":
        cell = opening + rb"[^\r\n%b]*" % re.escape(separator)
        return re.sub(cell, lambda found: b'"%b"' % found[0].replace(b'"', b'""'), data)
    if quoting == "backslash":
        escape = re.compile(rb'\\(\\)|\\(")')
        return re.sub(opening + rb'(?s:[^"\\]*(?:\\.[^"\\]*)*)"?', lambda found: escape.sub(rb"\1\2\2", found[0]), data)
    return data


def _quoted_bounds(data: bytes, separator: bytes, *, max_cells: int) -> list[int]:
    """Return the start and end of each quoted cell that spans lines, and then the start of one that is refused.

    Such a cell is refused if its separators would make it more than ``max_cells``.
    """
    mark = rb"\x%02x" % ord(separator)
    ending = rb" *\r?[\n%b]" % mark
    simple = rb'\A(?:"(?:[^"\n]|"")*"%b|(?:[^"\n%b][^\n%b]*)?[\n%b])*\z' % (ending, mark, mark, mark)
    whole = from_buffers(pa.binary(), 1, np.array([0, len(data)], np.int32), data)
    if pc.match_substring_regex(whole, simple)[0].as_py():  # much faster than the loop
        return []
    bounds: list[int] = []
    for cell in re.finditer(_OPENING % mark + rb'[^"]*(?:""[^"]*)*(?:"(?=(%b)|)|\Z)' % ending, data):
        if not cell[1] or (b"\n" in cell[0] and cell[0].count(separator) >= max_cells):
            return [*bounds, cell.start()]
        if b"\n" in cell[0]:
            bounds += cell.span()
    return bounds


class _Dialect(NamedTuple):
    """The separator, the names of the columns, and the number of lines before the first row."""

    separator: str
    header: Sequence[str]
    num_skipped: int


def _find_dialect(lines: Sequence[str], options: TextOptions, *, fields: Fields, path: Path) -> _Dialect:
    """Find the header, which may follow a title. Without one, the columns are ``options.names``."""

    def split(at: int, separator: str) -> _Dialect:
        line = _requote(lines[at].encode(), separator.encode(), options.quoting).decode()
        mark = re.escape(separator)
        cells = re.findall(f'{mark}(?:"([^"]*(?:""[^"]*)*)" *(?![^{mark}\\r\\n])|([^{mark}]*))', separator + line)
        return _Dialect(separator, [(quoted.replace('""', '"') + plain).strip() for quoted, plain in cells], at + 1)

    wanted = stored_names(fields)
    used = [at for at, line in enumerate(lines) if line.strip(" \r\n" + _SEPARATORS) and not line.startswith("sep=")]
    if not used:
        return _Dialect(",", (), len(lines))
    separators = options.separator or _SEPARATORS + " " * (len(options.names or wanted) > 1)
    splits = [split(used[0], each) for each in separators]
    fitting = [each for each in splits if len(each.header) == len(options.names or ())]
    if wanted and (options.names is None or options.header is None):
        # If the first line fits the names, it must not be taken for a title.
        for found in itertools.starmap(split, itertools.product(used[:1] if fitting else used, separators)):
            is_title = found.separator == " " and len(split(used[-1], " ").header) != len(found.header)
            if not is_title and all(find_name(name, found.header) for name in wanted):
                return found
    first = fitting[0] if fitting else max(splits[: len(_SEPARATORS)], key=lambda each: len(each.header))
    place = f"line {first.num_skipped} of {path}"
    if options.names is None:
        if not wanted and options.header is None and all(map(_VALUE.fullmatch, first.header)):
            raise DataError(f"cannot read {place} as a header: it has only numbers; pass names=, or header=True")
        return first
    if not fitting:
        raise DataError(
            f"cannot read {place}: it has {len(first.header)} fields, need {len(options.names)}; correct the file or"
            " names=, or pass its separator= or quoting="
        )
    has_header = _is_header(first.header, options.names, fields, place) if options.header is None else options.header
    return _Dialect(first.separator, options.names, used[0] + has_header)


def _is_header(cells: Sequence[str], names: Sequence[str], fields: Fields, place: str) -> bool:
    """Whether a first line names the columns in other words than ``names``."""
    numeric = stored_names({key: each for key, each in fields.items() if each.kind not in ("hash", "hex")})
    numbers = [cells[at] for name in (numeric if fields else names) for at in find_name(name, names)]
    is_numbered = len(cells) > 4 and list(cells) == [str(at) for at in range(len(cells))]  # as pandas writes it
    if not is_numbered and (not numbers or any(map(_VALUE.fullmatch, numbers))):
        return False
    is_moved = any(at not in (find_name(name, cells) or [at]) for at, name in enumerate(names))
    if is_moved or any(cell and _VALUE.fullmatch(cell) for cell in cells):
        raise DataError(
            f"cannot tell whether {place} is a header for these names: it has {list(cells)!r:.200}; pass header=True to"
            " skip it and take the columns by position, or header=False to read it"
        )
    return True
