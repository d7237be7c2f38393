"""Reads runs of an epoch's lanes, forward only, and unpacks files that are too few to be shuffled as they are."""

from __future__ import annotations

import os
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from concurrent.futures import Executor, Future
from functools import partial
from typing import IO, Any

from hpcps.datasets.files.columns import Fields
from hpcps.datasets.files.order import FileOrder, Part, Piece, Run
from hpcps.datasets.files.table import Table, concat

__all__ = ["LaneReader", "unpack"]


class LaneReader:
    """Reads some fields of one epoch. A lane is opened when it is first needed.

    Args:
        order: the epoch.
        fields: what to read.
        pool: decodes the next window of each lane in use; None: a window is decoded when it is needed.
    """

    def __init__(self, order: FileOrder, fields: Fields, pool: Executor | None = None) -> None:
        self._lanes = [_Windows(order, index, fields, pool) for index in range(len(order.lanes))]

    @property
    def decoded_bytes(self) -> int:
        """The uncompressed size of what has been decoded."""
        return sum(lane.decoded_bytes for lane in self._lanes)

    def read(self, runs: Sequence[Run]) -> Table:
        """Return a copy of some samples, at least one."""
        for run in runs:
            self._lanes[run.lane].prepare(run.start)
        return concat([part for run in runs for part in self._lanes[run.lane].read(run.start, run.stop)])


class _Windows:
    """The current window of a lane, and the next one. At most one thread at a time loads one."""

    def __init__(self, order: FileOrder, index: int, fields: Fields, pool: Executor | None) -> None:
        self.decoded_bytes = 0
        self._lane = order.lanes[index]
        self._shuffle = partial(order.shuffle, index)
        self._fields = fields
        self._pool = pool
        self._window: tuple[range, Table] = range(0), None
        """Some of the lane's positions, and their samples."""
        self._next: Future[tuple[range, Table]] | None = None
        self._pieces: Iterator[Piece] = iter(())
        self._piece: tuple[range, Table] = range(0), None
        """Likewise for the latest piece, in file order."""

    def prepare(self, position: int) -> None:
        """Start to decode the window of a position, unless the lane is busy."""
        if self._pool and self._next is None and self._window[0].stop <= position < self._lane.starts[-1]:
            self._next = self._pool.submit(self._load, position)

    def read(self, start: int, stop: int) -> Iterator[Table]:
        assert start >= self._window[0].start
        while start < stop:
            while start not in self._window[0]:
                self._window = range(0), None  # frees it before the next one is decoded
                self._window = self._next.result() if self._next else self._load(start)
                self._next = None
                self.prepare(max(start, self._window[0].stop))
            held, table = self._window
            yield table[start - held.start : stop - held.start]
            start = held.stop

    def _load(self, position: int) -> tuple[range, Table]:
        number = position // self._lane.window_rows
        start = number * self._lane.window_rows
        window = range(start, min(self._lane.starts[-1], start + self._lane.window_rows))
        parts = []
        while start < window.stop:
            if start not in self._piece[0]:
                self._seek(start)
            held, table = self._piece
            parts.append(table[start - held.start : window.stop - held.start])
            start = held.stop
        if start == window.stop:
            self._piece = range(start, start), None
        return window, self._shuffle(number, parts[0] if len(parts) == 1 else concat(parts))

    def _seek(self, position: int) -> None:
        """Decode the piece of a position, and none that is skipped."""
        at = bisect_right(self._lane.starts, position) - 1
        stop = self._piece[0].stop
        if stop <= self._lane.starts[at]:
            self._pieces = self._lane.parts[at].pieces(self._fields)
            stop = self._lane.starts[at]
        while stop <= position:
            piece = next(self._pieces)
            stop += piece.size
        self._piece = range(stop - piece.size, stop), piece.decode()
        self.decoded_bytes += piece.num_bytes
        if stop == self._lane.starts[at + 1]:
            self._pieces = iter(())  # closes the file


def unpack(parts: Sequence[Part], fields: Fields, file: IO[bytes], *, part_rows: int) -> list[Part]:
    """Decode all samples into a temporary file, and return them in parts of up to ``part_rows``.

    A row group or a gzipped file can only be read from its start. If there are few, and their rows are sorted, no
    buffer mixes them.

    Raises:
        OSError: the disk is too small, which the first piece shows.
    """
    import pyarrow as pa

    def load(span: range, schema: Any, wanted: Fields) -> Iterator[Piece]:
        # The pages of a memory map would count as the process's memory.
        table = pa.ipc.read_record_batch(os.pread(file.fileno(), len(span), span.start), schema)
        yield Piece(len(table), len(span), partial(table.select, list(wanted)))

    num_samples = sum(part.size for part in parts)
    num_done = 0
    small = []
    for piece in (piece for part in parts for piece in part.pieces(fields) if piece.size):
        table = piece.decode()
        for start in range(0, piece.size, part_rows):
            rows = table[start : start + part_rows]
            span = range(file.tell(), file.tell() + file.write(rows.serialize()))
            small.append(Part(len(rows), partial(load, span, table.schema)))
        num_done += piece.size
        disk = os.fstatvfs(file.fileno())
        if (num_bytes := file.tell() * num_samples // num_done) > file.tell() + disk.f_bavail * disk.f_frsize:
            raise OSError(f"each worker needs about {num_bytes / 1e9:.3g} GB there")
    file.flush()
    return small
