"""Banks: tables with the same wire format, whose ids and rows are concatenated so that their number costs nothing.

    | ids of bank 0: table 0, table 2 | ids of bank 1: table 1 | rows of bank 0 | rows of bank 1 |

Lookups and pushes have this layout, and their headers count the ids of each table in the same order.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from hpcps import kernels
from hpcps.comm.channel import Array
from hpcps.core.codecs import Codec
from hpcps.embedding.row_codec import gradient_codec, rows_bytes
from hpcps.kernels import Bytes
from hpcps.kernels.reference.rows import Ids
from hpcps.protocol.table_spec import TableSpec

__all__ = ["NO_IDS", "Bank", "BankIds", "count_ids", "make_banks", "read_ids", "split_body", "split_rows"]

NO_IDS: Ids = np.empty(0, np.int64)


@dataclass(frozen=True, slots=True)
class Bank:
    """Tables of one width and codec, by number. An id takes four bytes, or eight in tables of over 2^32 rows."""

    tables: tuple[int, ...]
    dim: int
    codec: Codec
    id_dtype: np.dtype[np.integer]

    def concat(self, ids: Mapping[int, Sequence[Ids]]) -> BankIds:
        """Concatenate this bank's part of some arrays of ids by table."""
        tables = [ids.get(table, ()) for table in self.tables]
        offsets = _offsets([sum(map(len, parts)) for parts in tables])
        return BankIds(self, np.concatenate([NO_IDS, *itertools.chain(*tables)]), offsets)

    def gradient_bytes(self, num_ids: int) -> int:
        """The encoded size of the gradients of this many ids."""
        return rows_bytes(gradient_codec(self.codec), num_ids, self.dim)


@dataclass(frozen=True, slots=True)
class BankIds:
    """Ids of a bank, table by table. ``offsets`` has the start of each table, and the end of the last."""

    bank: Bank
    ids: Ids
    offsets: Ids

    def spans(self) -> Iterator[tuple[int, slice]]:
        """Each table's number, and its part of the ids."""
        offsets = self.offsets.tolist()
        return zip(self.bank.tables, map(slice, offsets, offsets[1:]), strict=True)

    def select(self, places: Ids | None) -> BankIds:
        """The ids at ascending places; None selects all."""
        if places is None:
            return self
        return BankIds(self.bank, self.ids.take(places), places.searchsorted(self.offsets))

    def find(self, others: BankIds) -> Ids:
        """The place of each of other ids among these, or -1. These must be sorted within each table."""
        places = np.empty_like(others.ids)
        kernels.find_in_tables(self.ids, self.offsets, others.ids, others.offsets, places)
        return places

    def encode(self) -> Bytes:
        """The ids as they are sent."""
        return self.ids.astype(self.bank.id_dtype, copy=False).view(np.uint8)


def make_banks(tables: Sequence[TableSpec]) -> list[Bank]:
    """Group the tables of a job. Every rank gets the same result."""
    members: dict[tuple[int, Codec, str], list[int]] = {}
    for number, spec in enumerate(tables):
        members.setdefault((spec.dim, spec.codec, "u4" if spec.num_rows <= 1 << 32 else "i8"), []).append(number)
    return [Bank(tuple(numbers), dim, codec, np.dtype(kind)) for (dim, codec, kind), numbers in members.items()]


def count_ids(ids: Sequence[BankIds]) -> list[int]:
    """The counts for the header of a message with these ids."""
    return [count for each in ids for count in (each.offsets[1:] - each.offsets[:-1]).tolist()]


def read_ids(banks: Sequence[Bank], counts: Sequence[int], body: Bytes) -> tuple[list[BankIds], Bytes]:
    """Decode the ids at the start of a message, and return them with the rest of it.

    Raises:
        ValueError: the counts do not fit the banks or the body.
    """
    if len(counts) != sum(len(bank.tables) for bank in banks) or min(counts, default=0) < 0:
        raise ValueError(f"got {list(counts)} ids, need a count for each table")
    remaining = iter(counts)
    offsets = [_offsets(list(itertools.islice(remaining, len(bank.tables)))) for bank in banks]
    sizes = [int(own[-1]) * bank.id_dtype.itemsize for bank, own in zip(banks, offsets, strict=True)]
    parts = zip(banks, split_body(body[: sum(sizes)], sizes), offsets, strict=True)
    ids = [BankIds(bank, part.view(bank.id_dtype).astype(np.int64), own) for bank, part, own in parts]
    return ids, body[sum(sizes) :]


def split_body(body: Bytes, sizes: Sequence[int]) -> list[Bytes]:
    """Split a message into parts of these sizes.

    Raises:
        ValueError: they do not add up to its size.
    """
    if body.size != sum(sizes) or min(sizes, default=0) < 0:
        raise ValueError(f"got {body.size} bytes, need parts of {list(sizes)}")
    return [body[begin:end] for begin, end in itertools.pairwise(itertools.accumulate(sizes, initial=0))]


def split_rows(body: Bytes, *widths: int) -> list[Array]:
    """Split the body of a `TableCall` into a copy of its ids, and flat floats of each width per id.

    Raises:
        ValueError: it has another size.
    """
    count = body.size // (8 + 4 * sum(widths))
    ids, *floats = split_body(body, [8 * count, *(4 * count * width for width in widths)])
    return [ids.copy().view(np.int64), *(each.view(np.float32) for each in floats)]


def _offsets(counts: Sequence[int]) -> Ids:
    return np.array([0, *itertools.accumulate(counts)], np.int64)
