"""The blocks of a dataset with their row counts. Its size grows with the files, not with their rows."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import TypeAlias

import numpy as np

from hpcps.torch.files.source import Block, Count, Source
from hpcps.torch.files.table import Array

__all__ = ["CountBlocks", "FileIndex", "Selection", "count_here"]

CountBlocks: TypeAlias = Callable[[Sequence[Block]], list[Count]]

_BLOCKS_PER_LANE = 8
"""More blocks shuffle better, and fewer parse a Parquet footer less often."""
_MAX_BLOCK_BYTES = 1 << 26
"""Bounds what a worker skips when it takes over a lane."""


def count_here(blocks: Sequence[Block]) -> list[Count]:
    """Count the rows of blocks in this thread."""
    return [block.source.count(block) for block in blocks]


class FileIndex:
    """The blocks of some files.

    Attributes:
        digest: a hash of the files' contents, in their order.
        is_counted: `blocks` has been called.
    """

    def __init__(self, sources: Sequence[Source], num_lanes: int) -> None:
        total_bytes = sum(source.num_bytes for source in sources)
        block_bytes = min(_MAX_BLOCK_BYTES, total_bytes // (_BLOCKS_PER_LANE * num_lanes))
        self._uncounted = [block for source in sources if source.header for block in source.blocks(block_bytes)]
        self._blocks: list[Block] = []
        self.digest = hashlib.sha256(b"".join(source.digest for source in sources)).hexdigest()
        self.is_counted = False

    def blocks(self) -> list[Block]:
        """Return the blocks in file order, after counting their rows if that is still to do."""
        if not self.is_counted:
            self.count(count_here)
        return self._blocks

    def count(self, count_blocks: CountBlocks) -> None:
        """Count the rows of text files."""
        blocks = _counted(self._uncounted, count_blocks)
        uncut = {block.source for block in blocks if block.count and block.count.num_rows < 0}
        merged = dict.fromkeys(Block(block.source, None) if block.source in uncut else block for block in blocks)
        numbered = []
        totals: dict[Source, Count] = {}
        for block in _counted(list(merged), count_blocks):
            assert block.count is not None
            row, line = totals.get(block.source, (0, 0))
            numbered.append(replace(block, first_row=row, first_line=line))
            totals[block.source] = Count(row + block.count.num_rows, line + block.count.num_lines)
        self._blocks = numbered
        self.is_counted = True


def _counted(blocks: Sequence[Block], count_blocks: CountBlocks) -> list[Block]:
    unknown = [block for block in blocks if block.count is None]
    counts = iter(count_blocks(unknown) if unknown else ())
    return [replace(block, count=block.count or next(counts)) for block in blocks]


@dataclass(frozen=True, slots=True)
class Selection:
    """The rows of each file that are samples.

    Args:
        splits: for each successive split, its period, and whether it keeps the multiples of that or the other rows.
    """

    splits: tuple[tuple[int, bool], ...] = ()

    def before(self, row: int) -> int:
        """Return the number of a file's samples before a row."""
        for every, is_held_out in self.splits:
            num_held_out = -(-row // every)
            row = num_held_out if is_held_out else row - num_held_out
        return row

    def rows_of(self, samples: Array) -> Array:
        """Return the rows of some of a file's samples."""
        for every, is_held_out in reversed(self.splits):
            samples = samples * every if is_held_out else samples + samples // (every - 1) + 1
        return samples

    def size_of(self, block: Block) -> int:
        """Return the number of samples in a block."""
        assert block.count is not None
        return self.before(block.first_row + block.count.num_rows) - self.before(block.first_row)

    def within(self, rows: range) -> Array | slice:
        """Return the indices of the samples among some rows."""
        if not self.splits:
            return slice(None)
        return self.rows_of(np.arange(self.before(rows.start), self.before(rows.stop))) - rows.start
