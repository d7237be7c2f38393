"""Sorts, merges and compares the rows of tables, one range of ids at a time. Large results are temporary files."""

from __future__ import annotations

import itertools
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from hpcps.checkpoint.saved_table import SavedTable, chunk_rows
from hpcps.comm.channel import Array
from hpcps.core.units import MiB

__all__ = ["Patch", "compare_keyed", "compare_matrices", "concatenate", "merge_keyed", "merge_matrix", "sorted_runs"]

_MAX_ID = 2**63 - 1
_SMALL_BYTES = MiB
"""Smaller results stay in memory, because each memory map takes a file descriptor."""


@dataclass(frozen=True, slots=True)
class Patch:
    """Rows to set and ids to remove. Both kinds of ids ascend; rows are float32 of shape [ids, dim]."""

    ids: Array
    rows: Array
    evicted: Array = field(default_factory=lambda: np.empty(0, np.int64))

    def between(self, first: int, last: int) -> Patch:
        """The part with ids in [first, last]."""
        kept, gone = (slice(ids.searchsorted(first), ids.searchsorted(last, "right")) for ids in self.id_arrays)
        return Patch(self.ids[kept], self.rows[kept], self.evicted[gone])

    @property
    def id_arrays(self) -> tuple[Array, Array]:
        """Both kinds of ids."""
        return self.ids, self.evicted


def sorted_runs(table: SavedTable, folder: Path | None) -> list[Patch]:
    """The rows of a table in sorted chunks. Here and below, ``folder`` holds the temporary files."""
    ends = [0]

    def runs() -> Iterator[Patch]:
        for ids, values, _ in table.chunks():
            order = ids.argsort()
            ends.append(ends[-1] + ids.size)
            yield Patch(ids[order], values.take(order, axis=0))

    whole = concatenate(runs(), table.dim, folder)
    return [Patch(whole.ids[begin:end], whole.rows[begin:end]) for begin, end in itertools.pairwise(ends)]


def merge_keyed(patches: Sequence[Patch], dim: int, folder: Path | None) -> Patch:
    """The rows that remain when patches are applied in turn to an empty table."""
    if len(patches) == 1:
        return Patch(patches[0].ids, patches[0].rows)
    return concatenate(map(_merge, _windows(patches, dim)), dim, folder)


def merge_matrix(
    base: Callable[[Array], Array], patches: Sequence[Patch], *, shape: tuple[int, int], folder: Path | None
) -> Array:
    """A matrix with patches applied in turn; ``base`` returns a copy of its previous rows for some ids."""

    def pieces() -> Iterator[Patch]:
        for begin in range(0, shape[0], chunk_rows(shape[1])):
            ids = np.arange(begin, min(begin + chunk_rows(shape[1]), shape[0]))
            rows = base(ids)
            for patch in patches:
                part = patch.between(begin, ids[-1])
                rows[part.ids - begin] = part.rows
            yield Patch(ids[:0], rows)

    return concatenate(pieces(), shape[1], folder).rows


def compare_keyed(old: Patch, new: Patch, folder: Path | None) -> Patch:
    """The patch that turns the old rows into the new ones."""
    dim = new.rows.shape[1]

    def pieces() -> Iterator[Patch]:
        for before, now in _windows([old, new], dim):
            _, old_at, new_at = np.intersect1d(before.ids, now.ids, assume_unique=True, return_indices=True)
            is_changed = np.ones(now.ids.size, bool)
            is_changed[new_at] = _differ(before.rows.take(old_at, axis=0), now.rows.take(new_at, axis=0))
            yield Patch(now.ids[is_changed], now.rows[is_changed], np.delete(before.ids, old_at))

    return concatenate(pieces(), dim, folder)


def compare_matrices(old: Array, new: Array, folder: Path | None) -> Patch:
    """The patch that turns a matrix into another one of the same shape."""
    size = chunk_rows(new.shape[1])

    def pieces() -> Iterator[Patch]:
        for begin in range(0, len(new), size):
            ids = begin + np.flatnonzero(_differ(old[begin : begin + size], new[begin : begin + size]))
            yield Patch(ids, new[ids])

    return concatenate(pieces(), new.shape[1], folder)


def _differ(old: Array, new: Array) -> Array:
    """Compare rows by their bits, so that a NaN equals itself."""
    return np.asarray((old.view(np.uint32) != new.view(np.uint32)).any(axis=1))


def _windows(patches: Sequence[Patch], dim: int) -> Iterator[list[Patch]]:
    """Split all patches at the same ids. The parts of one range have at most two chunks of rows together."""
    arrays = [ids for patch in patches for ids in patch.id_arrays if ids.size]
    if not arrays:
        return
    stride = max(1, chunk_rows(dim) // len(arrays))
    samples = np.sort(np.concatenate([ids[::stride] for ids in arrays]))
    for begin, end in itertools.pairwise([*np.unique(samples[:: len(arrays)]).tolist(), _MAX_ID + 1]):
        yield [patch.between(begin, end - 1) for patch in patches]


def _merge(patches: Sequence[Patch]) -> Patch:
    """Apply patches in memory: the last one that names an id decides."""
    arrays = [ids for patch in reversed(patches) for ids in patch.id_arrays]
    has_row = np.repeat([True, False] * len(patches), [ids.size for ids in arrays])
    ids, newest = np.unique(np.concatenate(arrays), return_index=True)
    stays = has_row[newest]
    rows = np.concatenate([patch.rows for patch in reversed(patches)])
    return Patch(ids[stays], rows.take(has_row.cumsum()[newest[stays]] - 1, axis=0))


def concatenate(pieces: Iterable[Patch], dim: int, folder: Path | None) -> Patch:
    """Join patches in the order given."""
    with ExitStack() as stack:
        files = [stack.enter_context(tempfile.TemporaryFile(dir=folder)) for _ in range(3)]
        for piece in pieces:
            for file, array in zip(files, (piece.ids, piece.rows, piece.evicted), strict=True):
                file.write(array.ravel().data)
        arrays: list[Array] = []
        for file, dtype in zip(files, ("i8", "f4", "i8"), strict=True):
            is_small = file.tell() < _SMALL_BYTES
            file.flush()
            file.seek(0)
            arrays.append(np.fromfile(file, dtype) if is_small else np.asarray(np.memmap(file, dtype, "r+")))
    return Patch(arrays[0], arrays[1].reshape(-1, dim), arrays[2])
