"""The kernels on the ids and rows of a whole batch, in numpy; ``ext/lookups.cpp`` computes the same bits."""

from __future__ import annotations

import numpy as np

from hpcps.kernels.reference.arrays import Floats
from hpcps.kernels.reference.rows import Ids

__all__ = ["find_in_tables", "pool_rows", "unpool_rows"]


def pool_rows(rows: Floats, places: Ids, offsets: Ids, out: Floats, *, mean: bool = False, padding: int = -1) -> None:
    """Sum or average the rows of each bag, in order. An empty bag gives zeros.

    Args:
        rows: shape [distinct ids, dim].
        places: the row of each id of the batch.
        offsets: the start of each bag in ``places``, and the end of the last; empty if all bags have one size.
        out: shape [bags, dim]; receives the result.
        mean: divide by the size of the bag.
        padding: a row that belongs to no bag.
    """
    places, bags, sizes = _members(places, offsets, num_bags=len(out), padding=padding)
    out[:] = 0
    np.add.at(out, bags, rows[places])
    if mean:
        out /= sizes


def unpool_rows(
    gradients: Floats, places: Ids, offsets: Ids, out: Floats, *, mean: bool = False, padding: int = -1
) -> None:
    """The backward pass of `pool_rows`: ``gradients`` has a row per bag, and may be a slice of a wider matrix."""
    places, bags, sizes = _members(places, offsets, num_bags=len(gradients), padding=padding)
    out[:] = 0
    np.add.at(out, places, (gradients / sizes if mean else gradients)[bags])


def find_in_tables(known: Ids, known_offsets: Ids, ids: Ids, offsets: Ids, places: Ids) -> None:
    """Look up the concatenated ids of several tables, each among the sorted known ids of its table.

    Args:
        known: the ids to search.
        known_offsets: the start of each table in them, and the end of the last.
        ids: the ids to find.
        offsets: the same for these.
        places: receives the index of each id in ``known``, or -1.
    """
    for first, last, begin, end in zip(known_offsets, known_offsets[1:], offsets, offsets[1:], strict=False):
        found = first + np.searchsorted(known[first:last], ids[begin:end])
        places[begin:end] = np.where(np.isin(ids[begin:end], known[first:last]), found, -1)


def _members(places: Ids, offsets: Ids, *, num_bags: int, padding: int) -> tuple[Ids, Ids, Floats]:
    """The row and the bag of each id that is no padding, and a column with each bag's divisor."""
    bags = np.repeat(np.arange(num_bags), np.diff(offsets) if offsets.size else places.size // max(1, num_bags))
    counts = places != padding
    sizes = np.bincount(bags[counts], minlength=num_bags).clip(min=1)
    return places[counts], bags[counts], sizes.astype(np.float32)[:, None]
