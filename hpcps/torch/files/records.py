"""Finds the rows in a buffer of delimited text without parsing their cells, to count them and to skip them."""

from __future__ import annotations

import re
from dataclasses import dataclass

import numpy as np

from hpcps.torch.files.table import Array

__all__ = ["Records", "find_records"]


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
