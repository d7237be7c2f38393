"""The order of an epoch over files. It does not depend on the workers, and has no entry per sample.

    lane 0   part 1 | part 0 | part 2        a global batch:   lane 0 | lane 1 | lane 2
    lane 1   part 7   | part 6 | part 8                        fast worker       | slow
    lane 2   part 3 | part 5 | part 4

The samples come in parts, which are divided among lanes. A global batch takes the next samples of every lane, in
proportion to the lane's length, so a worker's slice of each batch lies in the same few lanes. The number of used
samples determines the position in every lane, so a job can resume with other workers and another batch size.

A shuffle is stratified: each lane has one stretch of the files, so every batch draws on all of them even if the rows
are sorted. A lane is decoded a window at a time, and each window is shuffled.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from hpcps.datasets.files.columns import Fields
from hpcps.datasets.files.table import Table, take

__all__ = ["FileOrder", "Lane", "Part", "Piece", "Run", "Selection"]

_PARTS_PER_WINDOW = 4
"""Parts of which this many fit into a window are small: each window then takes them from several stretches."""


class Piece(NamedTuple):
    """A number of samples, their approximate stored size, and a function that decodes them."""

    size: int
    num_bytes: int
    decode: Callable[[], Table]


class Part(NamedTuple):
    """A number of samples that can only be read from the first one on, and a function that yields some fields."""

    size: int
    pieces: Callable[[Fields], Iterator[Piece]]


class Lane(NamedTuple):
    """A sequence of parts; ``starts`` has the samples before each, and then the total."""

    parts: Sequence[Part]
    starts: list[int]
    window_rows: int


class Run(NamedTuple):
    """Consecutive samples of a lane."""

    lane: int
    start: int
    stop: int


@dataclass(frozen=True, slots=True)
class Selection:
    """The rows of each file that are samples.

    Args:
        splits: for each successive split, its period, and whether it keeps the multiples of that or the other rows.
    """

    splits: tuple[tuple[int, bool], ...] = ()

    def count(self, rows: range) -> int:
        """Return the number of samples among some rows of a file."""
        return self._before(rows.stop) - self._before(rows.start)

    def apply(self, rows: range, table: Table) -> Table:
        """Return those samples, given the table of the rows."""
        if not self.splits:
            return table
        samples = np.arange(self._before(rows.start), self._before(rows.stop))
        for every, is_held_out in reversed(self.splits):
            samples = samples * every if is_held_out else samples + samples // (every - 1) + 1
        return take(table, samples - rows.start)

    def _before(self, row: int) -> int:
        for every, is_held_out in self.splits:
            num_held_out = -(-row // every)
            row = num_held_out if is_held_out else row - num_held_out
        return row


class FileOrder:
    """One epoch's order.

    Args:
        parts: in file order; none is empty.
        num_lanes: the most lanes.
        buffer_rows: samples in one window of all lanes together.
        seed: shuffles the parts and each window; None: neither.
    """

    def __init__(self, parts: Sequence[Part], *, num_lanes: int, buffer_rows: int, seed: int | None) -> None:
        self.num_samples = sum(part.size for part in parts)
        self.lanes: list[Lane] = []
        self._seed = seed
        if seed is None:
            lanes = [parts[first::num_lanes] for first in range(min(num_lanes, len(parts)))]
        else:
            lanes = _stratify(parts, num_lanes, buffer_rows, np.random.default_rng(seed))
        for lane in lanes:
            starts = [0, *itertools.accumulate(part.size for part in lane)]
            even_rows = -(-starts[-1] // -(-self.num_samples // buffer_rows))  # a short last window would mix poorly
            self.lanes.append(Lane(lane, starts, max(1, buffer_rows // len(lanes)) if seed is None else even_rows))

    def runs(self, batch: range, part: range) -> list[Run]:
        """Return the samples at some positions of a global batch; both ranges count from the start of the epoch."""
        runs = []
        position = batch.start
        for lane, (start, stop) in enumerate(zip(self._used(batch.start), self._used(batch.stop), strict=True)):
            first = start + max(0, part.start - position)
            last = min(stop, start + part.stop - position)
            if first < last:
                runs.append(Run(lane, first, last))
            position += stop - start
        return runs

    def shuffle(self, lane: int, window: int, table: Table) -> Table:
        """Put the samples of a window into their order."""
        if self._seed is None:
            return table
        return take(table, np.random.default_rng((self._seed, lane, window, 1)).permutation(len(table)))

    def _used(self, position: int) -> Iterator[int]:
        """Yield each lane's samples before a position. They sum to it, and none falls when it grows."""
        total = self.num_samples
        for lane in self.lanes:
            used = position * lane.starts[-1] // total
            yield used
            position -= used
            total -= lane.starts[-1]


def _stratify(
    parts: Sequence[Part], num_lanes: int, buffer_rows: int, rng: np.random.Generator
) -> list[Sequence[Part]]:
    """Cut the parts into stretches of about equal length, and shuffle each into a lane."""
    sizes = np.array([part.size for part in parts])
    numbers = (2 * sizes.cumsum() - sizes) * num_lanes // (2 * sizes.sum())  # by the middle of each part
    stretches = _spread(np.split(np.arange(len(parts)), np.flatnonzero(np.diff(numbers)) + 1), rng)
    # Small parts rotate through the lanes, so that each worker's slice of a batch is mixed too.
    turn = int(sizes.max() * _PARTS_PER_WINDOW * num_lanes <= buffer_rows)
    lanes: list[list[Part]] = [[] for _ in stretches]
    shuffled = ((step, at, part) for at, each in enumerate(stretches) for step, part in enumerate(_spread(each, rng)))
    for step, at, part in sorted(shuffled):
        lanes[(at + step * turn) % len(lanes)].append(parts[part])
    return list(lanes)


def _spread(items: Any, rng: np.random.Generator) -> list[Any]:
    """Shuffle items so that each run of the result is spread evenly over them: a scrambled van der Corput order."""
    order = np.zeros(1, np.int64)
    while len(order) < len(items):
        halves = rng.integers(2, size=len(order))
        order = np.concatenate([2 * order + halves, 2 * order + 1 - halves])
    return [items[at] for at in order[order < len(items)]]
