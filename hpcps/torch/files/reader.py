"""Reads runs of an epoch's lanes, forward only. A lane is opened when it is first needed."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Generator, Iterator, Sequence
from concurrent.futures import Executor, Future
from typing import NamedTuple

import numpy as np

from hpcps.torch.files.columns import Fields
from hpcps.torch.files.order import FileOrder, Run
from hpcps.torch.files.source import Piece
from hpcps.torch.files.table import Array, Table, concat, gather, num_rows, select

__all__ = ["LaneReader"]

_PIECE_ROWS = 1 << 14


class LaneReader:
    """Reads some fields of one epoch.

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
        return sum(lane.cursor.decoded_bytes for lane in self._lanes)

    def read(self, runs: Sequence[Run]) -> Table:
        """Return a copy of some samples, at least one."""
        for run in runs:
            self._lanes[run.lane].prepare(run.start)
        parts = [part for run in runs for part in self._lanes[run.lane].read(run.start, run.stop)]
        return gather(*zip(*parts, strict=True))


class _Window(NamedTuple):
    number: int
    table: Table
    permutation: Array


_NO_WINDOW = _Window(-1, {}, np.arange(0))


class _Windows:
    """The current window of a lane, and the next one. At most one thread at a time uses the cursor."""

    def __init__(self, order: FileOrder, index: int, fields: Fields, pool: Executor | None) -> None:
        self.cursor = _Cursor(order, index, fields)
        self._order = order
        self._index = index
        self._pool = pool
        self._size = order.window_rows
        self._length = order.lanes[index].starts[-1]
        self._current = _NO_WINDOW
        self._next: Future[_Window] | None = None

    def prepare(self, position: int) -> None:
        """Start to decode the window of a position, unless the lane is busy."""
        number = position // self._size
        if self._pool and self._next is None and number > self._current.number and position < self._length:
            self._next = self._pool.submit(self._load, number)

    def read(self, start: int, stop: int) -> Iterator[tuple[Table, Array]]:
        while start < stop:
            number, first = divmod(start, self._size)
            if number != self._current.number:
                self._advance(number)
            rows = slice(first, min(self._size, first + stop - start))
            yield self._current.table, self._current.permutation[rows]
            start += rows.stop - first

    def _advance(self, number: int) -> None:
        assert number > self._current.number
        self._current = self._next.result() if self._next is not None else _NO_WINDOW
        self._next = None
        if self._current.number != number:
            self._current = self._load(number)
        self.prepare((number + 1) * self._size)

    def _load(self, number: int) -> _Window:
        parts = list(self.cursor.read(number * self._size, min(self._length, (number + 1) * self._size)))
        table = parts[0] if len(parts) == 1 else concat(parts)
        return _Window(number, table, self._order.permutation(self._index, number, num_rows(table)))


class _Cursor:
    """Reads a lane in file order. It converts no piece that it skips."""

    def __init__(self, order: FileOrder, index: int, fields: Fields) -> None:
        self.decoded_bytes = 0
        self._lane = order.lanes[index]
        self._selection = order.selection
        self._fields = fields
        self._max_rows = min(_PIECE_ROWS, order.window_rows)
        self._block = -1
        self._pieces: Generator[Piece] | None = None
        self._table: Table = {}
        self._held = range(0)
        """The lane's samples in that table."""

    def read(self, start: int, stop: int) -> Iterator[Table]:
        while start < stop:
            if start not in self._held:
                self._seek(start)
            end = min(stop, self._held.stop)
            yield select(self._table, slice(start - self._held.start, end - self._held.start))
            start = end

    def _seek(self, position: int) -> None:
        selection = self._selection
        at = bisect_right(self._lane.starts, position) - 1
        block = self._lane.blocks[at]
        shift = self._lane.starts[at] - selection.before(block.first_row)
        row = int(selection.rows_of(np.array(position - shift)))
        self._table = {}
        if self._pieces is None or at != self._block:
            block.source.check_unchanged()
            self._block = at
            self._pieces = block.source.pieces(block, self._fields, start=row, max_rows=self._max_rows)
        piece = next((each for each in self._pieces if row in each.rows), None)
        if piece is None:
            raise block.source.changed()
        self._table = select(piece.decode(), selection.within(piece.rows))
        self._held = range(shift + selection.before(piece.rows.start), shift + selection.before(piece.rows.stop))
        self.decoded_bytes += piece.num_bytes
        if self._held.stop > self._lane.starts[at + 1]:
            raise block.source.changed()
        if self._held.stop == self._lane.starts[at + 1]:
            self._pieces.close()
