"""What all file formats share: finding files, recognizing their content, and reading them in blocks."""

from __future__ import annotations

import glob
import hashlib
import os
import re
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple, TypeAlias

from hpcps.errors import DataError
from hpcps.torch.files.columns import Column, Fields, find_name
from hpcps.torch.files.table import Table

__all__ = ["Block", "Count", "Paths", "Piece", "Source", "find_files"]

Paths: TypeAlias = str | os.PathLike[str] | Iterable[str | os.PathLike[str]]

_NUM_PROBES = 8
_PROBE_BYTES = 8192


class Count(NamedTuple):
    """The rows and lines of a block; ``num_rows`` is -1 if its file cannot be split at line ends."""

    num_rows: int
    num_lines: int


@dataclass(frozen=True, slots=True)
class Block:
    """Consecutive rows of a file that can be read without those before them.

    Args:
        source: the file.
        span: its row groups or bytes; None: all.
        count: None until the block has been scanned.
        first_row: the file's rows before it.
        first_line: likewise its lines, from the first one after the header.
    """

    source: Source
    span: range | None
    count: Count | None = None
    first_row: int = 0
    first_line: int = 0


class Piece(NamedTuple):
    """Some rows of a file, their approximate stored size, and a function that decodes them."""

    rows: range
    num_bytes: int
    decode: Callable[[], Table]


class Source(ABC):
    """One file. It is open only while it is read.

    Attributes:
        digest: a hash of its size and of evenly spaced parts; independent of its name.
        header: the names of its columns; empty if the file is.
    """

    def __init__(self, path: Path, *, is_gzip: bool) -> None:
        self.path = path
        self.is_gzip = is_gzip
        self.num_bytes = path.stat().st_size
        self.header: Sequence[str] = ()
        self._modified_ns = path.stat().st_mtime_ns
        self.digest = _digest(path)

    @abstractmethod
    def complete(self, column: Column) -> Column:
        """Return a column with the defaults that follow from this file."""

    @abstractmethod
    def blocks(self, block_bytes: int) -> list[Block]:
        """Split the file into blocks of about this size, as far as its format allows."""

    @abstractmethod
    def count(self, block: Block) -> Count:
        """Count the rows of a block."""

    @abstractmethod
    def pieces(self, block: Block, fields: Fields, *, start: int, max_rows: int) -> Generator[Piece]:
        """Yield a block's rows, from the file's row ``start`` or earlier. ``max_rows`` is a hint for their size."""

    def position(self, name: str) -> int:
        """Return the position of a column in the header."""
        found = find_name(name, self.header)
        if len(found) != 1:
            raise DataError(
                f"cannot read {self.path}: it has {len(found) or 'no'} columns named {name!r}, need one; its columns"
                f" are {list(self.header)!r:.400}; correct columns=, or pass names= for a text file without a header"
            )
        return found[0]

    def check_unchanged(self) -> None:
        """Raise `DataError` if the file is no longer the one that was opened."""
        if not self.path.exists() or (
            self.path.stat().st_mtime_ns != self._modified_ns and _digest(self.path) != self.digest
        ):
            raise self.changed()

    def changed(self) -> DataError:
        """Return the error for a file that was changed."""
        return DataError(
            f"cannot read {self.path}: it was changed or removed after the FileDataset was made; make the dataset once"
            " its files are complete"
        )


def find_files(paths: Paths) -> list[Path]:
    """Expand directories and patterns, each in natural order: day_2 comes before day_10."""
    files = []
    for given in [paths] if isinstance(paths, (str, os.PathLike)) else paths:
        path = Path(given).expanduser()
        matches = [path] if path.exists() else _matches(path)
        found = dict.fromkeys(file.absolute() for match in matches for file in _files_in(match))
        if not found:
            raise DataError(f"cannot read {given}: there is no such file; pass files, directories or patterns")
        files += list(found)
    if not files:
        raise DataError("cannot make a FileDataset of no files; pass all files on every worker")
    file, num_times = Counter(files).most_common(1)[0]
    if num_times > 1:
        raise DataError(f"cannot read {file}: it is listed {num_times} times, which repeats its samples; list it once")
    return files


def _matches(pattern: Path) -> list[Path]:
    """Expand a pattern. As with a dot, a wildcard does not match a leading underscore, such as that of _temporary."""
    named = [part for part in pattern.parts if part.startswith("_")]

    def is_wanted(name: str) -> bool:
        return not name.startswith("_") or any(fnmatchcase(name, part) for part in named)

    found = map(Path, glob.glob(str(pattern), recursive=True))
    return _visible(path for path in found if all(map(is_wanted, path.parts)))


def _files_in(path: Path) -> list[Path]:
    if path.is_dir():
        return [file for each in _visible(path.iterdir()) for file in _files_in(each)]
    if not path.is_file():
        raise DataError(f"cannot read {path}: need a regular file, which can be read more than once; save it as one")
    return [path]


def _visible(paths: Iterable[Path]) -> list[Path]:
    """Sort paths, without such as Spark's _SUCCESS and .crc files."""
    shown = (path for path in paths if not path.name.startswith(("_", ".")))
    return sorted(shown, key=lambda path: (re.sub(r"\d+", lambda digits: digits[0].zfill(24), str(path)), path))


def _digest(path: Path) -> bytes:
    num_bytes = path.stat().st_size
    digest = hashlib.sha256(b"%d" % num_bytes)
    with path.open("rb", buffering=0) as file:
        for index in range(_NUM_PROBES):
            file.seek(max(0, num_bytes - _PROBE_BYTES) * index // (_NUM_PROBES - 1))
            digest.update(file.read(_PROBE_BYTES))
    return digest.digest()
