"""The order of an epoch over files. It does not depend on the workers, and has no entry per sample.

    lane 0   block 7 | block 2 | ...        a global batch:   lane 0 | lane 1 | lane 2
    lane 1   block 4   | block 0 | ...                        fast worker       | slow
    lane 2   block 1 | block 5 | ...

The blocks are divided among lanes. A global batch takes the next samples of every lane, in proportion to the lane's
length, so a worker's slice of each batch lies in the same few lanes. The number of used samples determines the position
in every lane, so a job can resume with other workers and another batch size.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from hpcps.torch.files.index import Selection
from hpcps.torch.files.source import Block
from hpcps.torch.files.table import Array

__all__ = ["FileOrder", "Lane", "Run"]


@dataclass(slots=True)
class Lane:
    """A sequence of blocks; ``starts`` has the samples before each, and then the total."""

    blocks: list[Block] = field(default_factory=list)
    starts: list[int] = field(default_factory=lambda: [0])


class Run(NamedTuple):
    """Consecutive samples of a lane."""

    lane: int
    start: int
    stop: int


class FileOrder:
    """One epoch's order.

    Args:
        blocks: in file order.
        selection: their rows that are samples.
        num_lanes: the most lanes.
        buffer_rows: samples in one window of all lanes together. A window is decoded and shuffled at once.
        seed: shuffles the blocks and each window; None: neither.
    """

    def __init__(
        self, blocks: Sequence[Block], selection: Selection, *, num_lanes: int, buffer_rows: int, seed: int | None
    ) -> None:
        blocks = [block for block in blocks if selection.size_of(block)]
        if seed is not None:
            blocks = [blocks[at] for at in np.random.default_rng(seed).permutation(len(blocks))]
        self.selection = selection
        self.lanes = [Lane() for _ in blocks[:num_lanes]]
        self.window_rows = max(1, buffer_rows // max(1, len(self.lanes)))
        self._seed = seed
        shortest = [(0, index) for index in range(len(self.lanes))]
        for block in blocks:
            length, index = shortest[0]
            length += selection.size_of(block)
            self.lanes[index].blocks.append(block)
            self.lanes[index].starts.append(length)
            heapq.heapreplace(shortest, (length, index))
        self.num_samples = sum(lane.starts[-1] for lane in self.lanes)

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

    def permutation(self, lane: int, window: int, size: int) -> Array:
        """Return the order within a window."""
        if self._seed is None:
            return np.arange(size)
        return np.random.default_rng((self._seed, lane, window, 1)).permutation(size)

    def _used(self, position: int) -> Iterator[int]:
        """Yield each lane's samples before a position. They sum to it, and none falls when it grows."""
        total = self.num_samples
        for lane in self.lanes:
            used = position * lane.starts[-1] // total
            yield used
            position -= used
            total -= lane.starts[-1]
