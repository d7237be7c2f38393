"""``FileDataset``: samples in Parquet, CSV or TSV files. pyarrow is imported when the first one is made."""

from __future__ import annotations

import copy
import hashlib
import os
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Literal, NoReturn, TypeAlias

import torch
from torch.utils.data import Dataset

from hpcps.datasets.files.columns import Column, Columns, to_fields
from hpcps.datasets.files.order import FileOrder, Run, Selection
from hpcps.datasets.files.reader import LaneReader
from hpcps.datasets.files.table import to_tensors
from hpcps.errors import DataError, NotBuiltError

__all__ = ["FileDataset"]

Paths: TypeAlias = str | os.PathLike[str] | Iterable[str | os.PathLike[str]]


class FileDataset(Dataset[Any]):
    """The rows of Parquet, CSV or TSV files, plain or gzipped. Pass all files on every worker; each reads its part.

    A batch is a dict with a tensor or a ``Jagged`` for each of ``columns``. It needs ``pip install 'hpcps[files]'``.

    Args:
        paths: a file, a directory or a glob pattern, or a list of them. Folders named like ``day=7`` give their files
            that column. The folder of a Delta Lake, Iceberg or Hudi table is refused; list its current files.
        columns: a list of column names, or a dict from each key of a batch to a `Column` or to that column's kind.
            By default, all columns; every file must have them.
        names: the names of all columns, for text files that have no header.
        header: with ``names``, whether to skip a text file's first line. By default, a header is recognized.
        separator: the character between cells. By default, it is recognized in each file.
        quoting: ``"csv"`` if a quote in a quoted cell is doubled; ``"backslash"`` if it is escaped, as by Spark;
            ``"none"`` if quotes are ordinary text. The default is ``"csv"``, but unless the separator is a comma,
            it refuses a quoted cell that holds a line break and as many separators as a row.
        decimal: the decimal mark in text files.
        encoding: the encoding of text files without a byte order mark.
        lanes: how many positions in the files each global batch reads from. Use at least twice the number of
            workers, and keep it when you resume. With 1 and ``shuffle=False``, batches are in file order.
        buffer_rows: the rows that all lanes together decode and shuffle at a time.

    Attributes:
        files: the paths of the files.
        decoded_bytes: the uncompressed size of what this worker's loaders have decoded in their past epochs.

    Raises:
        DataError: a file or a column is missing. While reading: a file is damaged, or a cell does not fit its
            kind; names its row.
        NotBuiltError: pyarrow is not installed.

    Example:
        with open(f"clicks-{job.worker_index}.csv", "w") as file:  # usually a pattern, such as "day_*.parquet"
            for line in ("click,user", "1,a7", "0,b2"):
                print(line, file=file)
        clicks = ht.FileDataset(file.name, {"click": "label", "user": "hash"})
        loader = ht.DistributedLoader(clicks, 4096, job, num_workers=2)
    """

    def __init__(
        self,
        paths: Paths,
        columns: Columns | None = None,
        *,
        names: Sequence[str] | None = None,
        header: bool | None = None,
        separator: str | None = None,
        quoting: Literal["csv", "backslash", "none"] | None = None,
        decimal: str = ".",
        encoding: str = "utf-8",
        lanes: int = 16,
        buffer_rows: int = 262_144,
    ) -> None:
        _require_pyarrow()
        from hpcps.datasets.files.index import FileIndex
        from hpcps.datasets.files.text import TextOptions

        if not all(isinstance(each, int) and each > 0 for each in (lanes, buffer_rows)):
            raise DataError(f"cannot use lanes={lanes!r} and buffer_rows={buffer_rows!r}; need whole numbers above 0")
        names = None if names is None else list(names)
        options = TextOptions(names, header, separator, quoting, decimal, encoding)
        paths = [paths] if isinstance(paths, (str, os.PathLike)) else paths
        fields = to_fields((names or {}) if columns is None else columns)
        self.index = FileIndex(paths, fields, options, num_lanes=lanes, buffer_rows=buffer_rows)
        self.files = self.index.files
        self.columns = self.index.columns
        self.lanes = lanes
        self.buffer_rows = buffer_rows
        self.decoded_bytes = 0
        self.selection = Selection()

    @classmethod
    def criteo(
        cls, paths: Paths, *, modulo: int | Sequence[int] | None = None, fill: float = 0, **options: Any
    ) -> FileDataset:
        """Read Criteo's click logs as ``label`` [samples], ``dense`` [samples, 13] and ``sparse`` [samples, 26].

        ``modulo`` applies to the hexadecimal ids, and ``fill`` to empty counts. An empty id is 0.
        """
        counts = [f"I{number}" for number in range(1, 14)]
        categories = [f"C{number}" for number in range(1, 27)]
        columns = {
            "label": Column("label", "label"),
            "dense": Column(counts, "float", fill=fill),
            "sparse": Column(categories, "hex", modulo=modulo),
        }
        return cls(paths, columns, names=["label", *counts, *categories], **options)

    @staticmethod
    def hash(values: Sequence[str | int | None]) -> torch.Tensor:
        """Return the ids that the kind ``"hash"`` gives to some values, before any ``modulo``; 0 for an empty one."""
        _require_pyarrow()
        import pyarrow as pa

        from hpcps.datasets.files.cells import convert

        cells = {"ids": pa.array(values)}
        return torch.as_tensor(convert(cells, {"ids": Column("ids", "hash")}, place="value {}".format)["ids"][0])

    def __len__(self) -> int:
        """Return the number of samples. Before a loader has shared that work, this scans all text files."""
        return sum(part.size for part in self.index.parts(self.selection))

    def __getitem__(self, index: object) -> NoReturn:
        raise DataError(
            "cannot read a FileDataset by index: it reads whole batches; pass it directly to ht.DistributedLoader, or"
            " loop over dataset.batches(size); for a test set, use dataset.split(10)"
        )

    def split(self, every: int) -> tuple[FileDataset, FileDataset]:
        """Return a training set and a test set. The latter has each file's samples 0, ``every``, ``2 * every``, ..."""
        if not isinstance(every, int) or every < 2:
            raise DataError(f"cannot hold out one sample in {every!r}; need a whole number of at least 2")
        parts = copy.copy(self), copy.copy(self)
        for part, is_held_out in zip(parts, (False, True), strict=True):
            part.selection = Selection((*self.selection.splits, (every, is_held_out)))
        return parts

    def batches(self, size: int) -> Iterator[dict[str, Any]]:
        """Yield all samples in file order, in this process alone. It needs no job."""
        if size < 1:
            raise DataError(f"cannot use a batch of {size}; need at least 1")
        window_rows = max(size, self.buffer_rows // self.lanes)
        order = FileOrder(self.index.parts(self.selection), num_lanes=1, buffer_rows=window_rows, seed=None)
        reader = LaneReader(order, self.columns)
        for start in range(0, order.num_samples, size):
            yield to_tensors(reader.read([Run(0, start, min(order.num_samples, start + size))]))

    def digest(self) -> str:
        """Return a hash of the samples that does not depend on the files' names or the chosen columns."""
        return hashlib.sha256(f"{self.index.digest} {self.selection.splits}".encode()).hexdigest()[:16]


def _require_pyarrow() -> None:
    try:
        import pyarrow  # noqa: F401
    except ImportError as error:
        raise NotBuiltError(f"cannot read files without pyarrow: {error}; run pip install 'hpcps[files]'") from error
