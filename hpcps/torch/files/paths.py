"""Finds the files that a dataset's paths name, and the columns that their folders name."""

from __future__ import annotations

import glob
import itertools
import re
from collections import Counter
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import pyarrow as pa
from pyarrow.fs import LocalFileSystem

from hpcps.errors import DataError

__all__ = ["find_files", "partitions"]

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
