"""The columns and the blocks of a dataset's files. Its size grows with the files, not with their rows."""

from __future__ import annotations

import glob
import hashlib
import itertools
import re
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import pyarrow as pa
from pyarrow.fs import LocalFileSystem

from hpcps.datasets.files.cells import form_of
from hpcps.datasets.files.columns import Column, Fields, find_name, to_fields
from hpcps.datasets.files.order import Part, Selection
from hpcps.datasets.files.parquet import ParquetSource
from hpcps.datasets.files.source import Block, Source
from hpcps.datasets.files.text import TextOptions, TextSource
from hpcps.errors import DataError

__all__ = ["FileIndex"]

RunCounts: TypeAlias = Callable[[list[Callable[[], tuple[int, int]]]], Iterable[Sequence[int]]]
"""Calls functions that count the rows and lines of blocks, and returns their results."""

_HEAD_BYTES = 1 << 14
_PIECE_ROWS = 1 << 14


class FileIndex:
    """The columns and blocks of some files.

    Attributes:
        files: their paths.
        columns: ``fields``, or else all columns, with the defaults that follow from the types in all files.
        digest: a hash of the files' contents, in their order.
        is_counted: `count` has been called.
    """

    def __init__(
        self, paths: Iterable[Any], fields: Fields, options: TextOptions, *, num_lanes: int, buffer_rows: int
    ) -> None:
        given = [Path(path).expanduser() for path in paths]
        self.files = files = find_files(given)
        sources = [_open(path, options, fields, keys) for path, keys in zip(files, partitions(files), strict=True)]
        self.digest = hashlib.sha256(b"".join(source.digest for source in sources)).hexdigest()
        sources = [source for source in sources if source.header]
        if not sources:
            raise DataError(f"cannot read {files[0]}: all files are empty; need at least one sample")
        # As in Spark, the folders that the script has spelled out, such as runs/lr=0.1, add no default columns.
        spelled = {
            part.partition("=")[0] for path in given for part in path.absolute().parts if not glob.has_magic(part)
        }
        # Every file must have the columns of the widest one, so the order of files cannot hide a column.
        headers = ([*each.header, *(key for key in each.partition if key not in spelled)] for each in sources)
        fields = fields or to_fields([name for name in max(headers, key=len) if name])
        self.columns = {key: _complete(column, sources) for key, column in fields.items()}
        lane_bytes = sum(source.num_bytes for source in sources) // num_lanes
        self._spans = {source: source.spans(lane_bytes) for source in sources}
        self._blocks: list[tuple[Source, Block]] = []
        self._piece_rows = min(_PIECE_ROWS, max(1, buffer_rows // num_lanes))
        self.is_counted = False

    def parts(self, selection: Selection) -> list[Part]:
        """Return the samples of each block that has any, in file order. It counts the rows if that is still to do."""
        if not self.is_counted:
            self.count(lambda calls: [call() for call in calls])
        return [
            Part(size, partial(source.pieces, block, selection, max_rows=self._piece_rows))
            for source, block in self._blocks
            if (size := selection.count(block.rows))
        ]

    def count(self, run: RunCounts) -> None:
        """Count the rows of all blocks, which scans text files."""

        def count_all(spans: Mapping[Source, Sequence[range | None]]) -> dict[Source, list[Any]]:
            calls: list[Any] = [partial(source.count, span) for source in spans for span in spans[source]]
            counts = iter(run(calls) if calls else ())
            return {source: [(span, *next(counts)) for span in spans[source]] for source in spans}

        found = count_all(self._spans)
        found |= count_all({source: [None] for source in found if any(each[1] < 0 for each in found[source])})
        self._blocks = []
        for source, counts in found.items():
            row = line = 0
            for span, num_rows, num_lines in counts:
                self._blocks.append((source, Block(span, range(row, row := row + num_rows), line)))
                line += num_lines
        self.is_counted = True


def _open(path: Path, options: TextOptions, fields: Fields, partition: Mapping[str, str | None]) -> Source:
    """Recognize a file by its first bytes. By its name, a Parquet file that lacks them is damaged rather than text."""
    try:
        if not path.is_file():
            raise DataError(
                f"cannot read {path}: need a regular file, which can be read more than once; save it as one"
            )
        with path.open("rb") as file:
            head = file.read(_HEAD_BYTES)
        if is_gzip := head.startswith(b"\x1f\x8b"):
            head = zlib.decompressobj(wbits=31).decompress(head, _HEAD_BYTES)
    except (OSError, zlib.error) as error:
        raise DataError(f"cannot read {path}: {error}; make an intact copy readable on every host") from error
    if head.startswith(b"PAR1\x15") or path.suffix == ".parquet":
        source: Source = ParquetSource(path, is_gzip=is_gzip)
    else:
        kinds = {name: each.kind for each in fields.values() for name in each.stored}
        own = {name: Column(name, kind) for name, kind in kinds.items() if not find_name(name, list(partition))}
        source = TextSource(path, options, fields=own, head=head, is_gzip=is_gzip)
    source.partition = {key: value for key, value in partition.items() if not find_name(key, source.header)}
    return source


def _complete(column: Column, sources: Sequence[Source]) -> Column:
    """Return a column with the defaults that its types in all files give. Kind None stands for float32.

    Arrow's common type of integers and floats is a float, which would round ids. Here it is an integer: the floats are
    usually ids with gaps, and a fraction among them is refused when it is read.
    """
    found = [_forms(name, column, sources) for name in column.stored]
    paths = {form.rstrip("[]"): path for forms in found for form, path in forms.items()}
    if column.kind is None and "hash" in paths and len(paths) > 1:
        raise DataError(
            f"cannot read {column.names!r} without a kind: there is text in {paths.pop('hash')}, and a number in"
            f' {min(paths.values())}; pass the kind "hash" for categories, or "int" or "float"'
        )
    is_int = all(any(form.startswith(("int", "date", "time")) for form in forms) for forms in found)
    kind: Any = "hash" if "hash" in paths else "int" if is_int or column.modulo is not None else None
    is_list = any(form.endswith("[]") for forms in found for form in forms)
    return replace(column, kind=column.kind or kind, split=column.split or ("," if is_list else None))


def _forms(name: str, column: Column, sources: Sequence[Source]) -> dict[str, Path]:
    """Return a column's forms, each with a file. Files may differ, except where one moment would give two numbers."""
    found: dict[str, Path] = {}
    values = {}
    for source in sources:
        if (spelling := source.find(name)) in source.partition:
            values[source.path] = source.partition[spelling]
        elif not (form := source.forms.get(spelling, "untyped")).startswith("null"):
            found.setdefault(form, source.path)
    times = {form for form in found if form.startswith(("date", "time"))}
    if times and len(found) > 1 and column.kind != "hash":
        raise DataError(
            f"cannot read the column {name!r}: it is a date or time in {found.pop(min(times))}, but has another type"
            f" in {min(found.values())}; write it with one type in all files"
        )
    if not values:
        return {form: path for form, path in found.items() if form != "untyped"} or {"float": sources[0].path}
    for number in (pa.int64(), pa.float64(), pa.bool_()):
        with suppress(pa.ArrowInvalid):
            return {form_of(pa.array(values.values(), pa.string()).cast(number).type): min(values)}
    return {"hash": min(values)}


# --- paths -------------------------------------------------------------------------------------------
# Finds the files that a dataset's paths name, and the columns that their folders name.


_TABLE_LOGS = {
    "_delta_log": "Delta Lake",
    "metadata/*.metadata.json": "Iceberg",
    ".hoodie": "Hudi",
    "_spark_metadata": "Spark streaming",
}
"""Beside such a log, a folder keeps files that were replaced or never committed."""


def find_files(paths: Sequence[Path]) -> list[Path]:
    """Expand directories and patterns, each in natural order: day_2 comes before day_10."""
    files = [file for path in paths for file in ([path.absolute()] if path.is_file() else _expand(path))]
    if not files:
        raise DataError("cannot make a FileDataset of no files; pass all files on every worker")
    file, num_times = Counter(files).most_common(1)[0]
    if num_times > 1:
        raise DataError(f"cannot read {file}: it is listed {num_times} times, which repeats its samples; list it once")
    return files


def _expand(pattern: Path) -> list[Path]:
    """List a folder or a pattern, without the files and folders that start with a dot or an underscore."""
    named = [part for part in pattern.parts if part.startswith("_")]

    def is_wanted(name: str) -> bool:
        return not name.startswith("_") or any(fnmatchcase(name, part) for part in named)

    matches = [pattern] if pattern.exists() else map(Path, glob.glob(str(pattern), recursive=True))
    files = {file for match in matches if all(map(is_wanted, match.parts)) for file in _files_in(match.absolute())}
    if not files:
        raise DataError(f"cannot read {pattern}: there is no such file; pass files, directories or patterns")
    folders = {folder for parent in {file.parent for file in files} for folder in (parent / "_").resolve().parents}
    for folder, log in itertools.product(sorted(folders), _TABLE_LOGS):
        if any(folder.glob(log)):
            raise DataError(
                f"cannot read {pattern}: {folder} is a table of {_TABLE_LOGS[log]}, which keeps deleted rows;"
                " write its current rows to a new folder, or pass a list of its current files"
            )
    return sorted(
        files, key=lambda path: [(re.sub(r"\d+", lambda n: n[0].zfill(24), each), each) for each in path.parts]
    )


def _files_in(path: Path) -> list[Path]:
    if not path.is_dir():
        return [path]
    try:
        entries = [each for each in path.iterdir() if not each.name.startswith((".", "_"))]
    except OSError as error:
        raise DataError(f"cannot list {path}: {error}; make it readable on every host") from error
    return [file for each in entries for file in _files_in(each)]


def partitions(files: Sequence[Path]) -> list[dict[str, str | None]]:
    """Return the values that each file's folders name, as in day=7/part-0.parquet. They stay text, as in a CSV file."""
    if not any("=" in str(file.parent) for file in files):
        return [{}] * len(files)
    import pyarrow.dataset as ds  # only where needed: it loads pandas

    paths = list(map(str, files))
    options = ds.FileSystemFactoryOptions(partitioning=ds.HivePartitioning.discover())
    names = ds.FileSystemDatasetFactory(LocalFileSystem(), paths, ds.ParquetFileFormat(), options).inspect(fragments=0)
    partitioning = ds.HivePartitioning(pa.schema(dict.fromkeys(names.names, pa.string())))
    return [ds.get_partition_keys(partitioning.parse(path)) for path in paths]
