"""The order of samples in one epoch: maps the positions that the coordinator assigns to sample indices.

The coordinator assigns batches of one size. If the sizes of the script's batches vary, each takes the positions of one
nominal batch, and the workers scale their parts to it.
"""

from __future__ import annotations

import hashlib
import itertools
import operator
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

import msgspec
import numpy as np

from hpcps.errors import DataError
from hpcps.protocol.batch_messages import STREAM_SAMPLES, BatchAssignment
from hpcps.protocol.order_messages import SAME_ORDER
from hpcps.torch.data.costs import SampleIndices

__all__ = ["CHUNK_BATCHES", "NUM_FILLERS", "DrawnOrder", "Order", "Permutation"]

NUM_FILLERS = 2
"""Samples of weight 0 for a worker without any; BatchNorm needs two."""

CHUNK_BATCHES = 1024
"""Batches that are drawn at a time from a sampler without a length, which may be infinite."""


class Order(Protocol):
    """One epoch's samples, the same on every worker."""

    @property
    def digest(self) -> str:
        """A hash of the first samples."""

    def locate(self, assignment: BatchAssignment, *, min_size: int) -> tuple[BatchAssignment, SampleIndices]:
        """Return the assignment with its actual sizes, and the samples of the worker's group."""

    def fillers(self, assignment: BatchAssignment) -> SampleIndices:
        """Return samples for a worker that has none in a training batch."""


class Permutation:
    """An order that every worker computes from the job's seed.

    Args:
        indices: all samples.
        num_used: how many of them the epoch uses.
    """

    def __init__(self, indices: SampleIndices, num_used: int) -> None:
        self._indices = indices
        self._num_used = num_used

    @property
    def digest(self) -> str:
        return hashlib.sha256(self._indices[:CHUNK_BATCHES].tobytes()).hexdigest()[:16]

    def locate(self, assignment: BatchAssignment, *, min_size: int) -> tuple[BatchAssignment, SampleIndices]:
        return assignment, self._indices[assignment.group_start : assignment.group_start + assignment.group_count]

    def fillers(self, assignment: BatchAssignment) -> SampleIndices:
        first = min(assignment.start, max(0, self._num_used - NUM_FILLERS))
        return self._indices[first : first + NUM_FILLERS]


class DrawnOrder:
    """An order that the script's sampler draws, a chunk of batches at a time.

    Args:
        batches: the global batches.
        size: the nominal size of a batch.
        varies: False if all batches but the last have that size.
        first_chunk: batches to draw at once.
        drawing: returns the context in which the sampler runs.

    Attributes:
        length: positions in the epoch; ``STREAM_SAMPLES`` until the sampler has ended.
        num_samples: samples drawn so far.
        digest: that of the first chunk.
        digests: the first batch and the digest of each chunk, until the caller removes them.
    """

    def __init__(
        self,
        batches: Iterable[Sequence[int]],
        size: int,
        *,
        varies: bool,
        first_chunk: int,
        drawing: Callable[[], AbstractContextManager[object]],
    ) -> None:
        self.length = STREAM_SAMPLES
        self.num_samples = 0
        self.digests: list[tuple[int, str]] = []
        self._size = size
        self._varies = varies
        self._drawing = drawing
        self._batches: dict[int, SampleIndices] = {}
        self._num_drawn = 0
        with drawing():
            self._source: Iterator[Sequence[int]] = iter(batches)
        self._draw(first_chunk)
        self.digest = self.digests[0][1]
        if not self._batches:
            raise DataError(
                f"cannot begin an epoch: the {type(batches).__name__} yields no batch, need at least one; pass a"
                " sampler that restarts at each __iter__, with at least one global batch of samples if drop_last is set"
            )

    @property
    def max_size(self) -> int:
        """The size of the largest batch at hand."""
        return max(map(len, self._batches.values()))

    def draw_ahead(self, position: int, num_batches: int) -> None:
        """Draw until ``num_batches`` batches after a position are known, and drop those that are far behind it."""
        current = position // self._size
        while self.length == STREAM_SAMPLES and self._num_drawn <= current + num_batches:
            self._batches = {at: batch for at, batch in self._batches.items() if at >= current - CHUNK_BATCHES}
            self._draw(CHUNK_BATCHES)

    def locate(self, assignment: BatchAssignment, *, min_size: int) -> tuple[BatchAssignment, SampleIndices]:
        start = assignment.group_start
        stop = assignment.group_start + assignment.group_count
        if stop > self.length or assignment.batch_start >= self.length:
            raise DataError(
                f"cannot split the batches of loader {assignment.loader}: in epoch {assignment.epoch + 1} this worker's"
                f" sampler ends after {self._num_drawn} batches while another one continues, need the same indices;"
                f" {SAME_ORDER}"
            )
        if self._varies:
            return self._scale(assignment, min_size)
        first = assignment.batch_start // self._size
        spanned = np.concatenate([self._batches[at] for at in range(first, max(first, (stop - 1) // self._size) + 1)])
        return assignment, spanned[start - first * self._size : stop - first * self._size]

    def fillers(self, assignment: BatchAssignment) -> SampleIndices:
        return np.resize(self._batches[assignment.batch_start // self._size][:NUM_FILLERS], NUM_FILLERS)

    def _scale(self, assignment: BatchAssignment, min_size: int) -> tuple[BatchAssignment, SampleIndices]:
        """Scale the parts in units of ``min_size`` samples, so that a worker has at least that many or none."""
        index, offset = divmod(assignment.batch_start, self._size)
        if offset:
            raise DataError(
                f"cannot resume in the middle of an epoch of loader {assignment.loader}: its global batch of"
                f" {self._size} differs from the saved one; use the same batch_sampler and global_batch"
            )
        batch = self._batches[index]
        if len(batch) == self._size:
            start = assignment.group_start - assignment.batch_start
            return assignment, batch[start : start + assignment.group_count]
        unit = max(1, min_size)
        num_units = max(1, len(batch) // unit)

        def scale(position: int, count: int) -> tuple[int, int]:
            start = position - assignment.batch_start
            units = (each * num_units // self._size for each in (start, start + count))  # adjacent parts stay adjacent
            first, end = (len(batch) if each == num_units else each * unit for each in units)
            return first, end - first

        start, count = scale(assignment.start, assignment.count)
        group_start, group_count = scale(assignment.group_start, assignment.group_count)
        scaled = msgspec.structs.replace(
            assignment,
            start=assignment.batch_start + start,
            count=count,
            group_start=assignment.batch_start + group_start,
            group_count=group_count,
            batch_count=len(batch),
            batch_frac=group_count / len(batch),
        )
        return scaled, batch[group_start : group_start + group_count]

    def _draw(self, num_batches: int) -> None:
        with self._drawing():
            chunk = [_to_indices(batch) for batch in itertools.islice(self._source, num_batches)]
        digest = hashlib.sha256(np.array([len(batch) for batch in chunk], np.int64).tobytes())
        for batch in chunk:
            digest.update(batch.tobytes())
        self.digests.append((self._num_drawn, digest.hexdigest()[:16]))
        self._batches.update(enumerate(chunk, self._num_drawn))
        self._num_drawn += len(chunk)
        self.num_samples += sum(map(len, chunk))
        if len(chunk) < num_batches:
            self.length = self._num_drawn * self._size if self._varies else self.num_samples


def _to_indices(batch: Sequence[int]) -> SampleIndices:
    try:
        indices = np.fromiter(map(operator.index, batch), np.int64)
    except TypeError as error:
        raise DataError(
            f"cannot split the batch {batch!r:.60}: need a sequence of integer indices; a sampler yields integers, and"
            " a batch_sampler yields lists of them"
        ) from error
    if not indices.size:
        raise DataError("cannot split an empty global batch: need at least one index; skip it in the batch sampler")
    return indices
