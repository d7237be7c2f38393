"""Finds the separator and the header of a text file from its first lines and the columns that the script wants."""

from __future__ import annotations

import codecs
import csv
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from hpcps.errors import DataError
from hpcps.torch.files.columns import Fields, find_name, stored_names

__all__ = ["Dialect", "TextOptions", "find_dialect"]

_SEPARATORS = "\t,;|\x01"
_VALUE = re.compile(r"|[-+]?[.,]?\d.*|true|false|#?n/?a|nan|null|none|\\n|[-+]?inf|\[.*", re.IGNORECASE)
"""What a column of numbers may hold, as opposed to its name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TextOptions:
    """The arguments of ``FileDataset`` that concern text files."""

    names: Sequence[str] | None
    header: bool | None
    separator: str | None
    decimal: str
    encoding: str

    def __post_init__(self) -> None:
        if self.separator is not None and (len(self.separator.encode()) != 1 or self.separator in '"\r\n'):
            raise DataError(f"cannot use the separator {self.separator!r}; need one ASCII character, such as ';'")
        if self.decimal not in (".", ","):
            raise DataError(f"cannot use decimal={self.decimal!r}; need '.' or ','")
        if self.header is False and self.names is None:
            raise DataError("cannot name the columns of files without a header; pass names=")
        try:
            codecs.lookup(self.encoding)
        except LookupError as error:
            raise DataError(f"cannot use the encoding {self.encoding!r}; need one of Python's, as 'cp1252'") from error


class Dialect(NamedTuple):
    """The separator, the names of the columns, and the number of lines before the first row."""

    separator: str
    header: Sequence[str]
    num_skipped: int


def find_dialect(lines: Sequence[str], options: TextOptions, *, fields: Fields, path: Path) -> Dialect:
    """Find the header, which may follow a title. Without one, the columns are ``options.names``."""
    wanted = stored_names(fields)
    used = [at for at, line in enumerate(lines) if line.strip(" \r\n" + _SEPARATORS) and not line.startswith("sep=")]
    if not used:
        return Dialect(",", (), len(lines))
    separators = options.separator or _SEPARATORS + " " * (len(options.names or wanted) > 1)
    splits = [Dialect(each, _cells(lines[used[0]], each), used[0] + 1) for each in separators]
    fitting = [each for each in splits if len(each.header) == len(options.names or ())]
    if wanted and (options.names is None or options.header is None):
        for at in used[:1] if fitting else used:  # a row must not be taken for a title
            for separator in separators:
                cells = _cells(lines[at], separator)
                is_title = separator == " " and at != used[-1] and len(_cells(lines[used[-1]], " ")) != len(cells)
                if not is_title and all(find_name(name, cells) for name in wanted):
                    return Dialect(separator, cells, at + 1)
    first = fitting[0] if fitting else max(splits[: len(_SEPARATORS)], key=lambda each: len(each.header))
    place = f"line {first.num_skipped} of {path}"
    if options.names is None:
        if not wanted and options.header is None and all(map(_VALUE.fullmatch, first.header)):
            raise DataError(f"cannot read {place} as a header: it has only numbers; pass names=, or header=True")
        return first
    if not fitting:
        raise DataError(
            f"cannot read {place}: it has {len(first.header)} fields, need {len(options.names)}; correct the file or"
            " names=, or pass its separator="
        )
    has_header = _is_header(first.header, options.names, fields, place) if options.header is None else options.header
    return Dialect(first.separator, options.names, used[0] + has_header)


def _cells(line: str, separator: str) -> list[str]:
    try:
        cells = next(csv.reader([line.rstrip("\r\n")], delimiter=separator))
    except csv.Error:  # a very long cell
        cells = re.sub('"[^"]*"', "", line).split(separator)
    return [cell.strip() for cell in cells]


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
