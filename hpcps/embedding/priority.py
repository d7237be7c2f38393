"""Over a network, rows that the next batch wants are stepped first, so that it need not wait for all others.

    turn 1 .. n    gradients of wanted rows ──▶ servers ──▶ those rows again, while the next turn leaves
    the last       all other gradients, while the next batch is computed

A row is stepped once, so all members of a group give it the same turn. They mark what they want in one field of bits; a
row that only shares its bit with a wanted one goes early too, which costs time and changes nothing.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from hpcps import kernels
from hpcps.comm.channel import RequestHandle
from hpcps.embedding.row_codec import codec_of_gradients, rows_bytes
from hpcps.embedding.table_spec import TableSpec
from hpcps.worker.client import WorkerClient

__all__ = ["Ids", "RowTurns", "Turns"]

Ids: TypeAlias = npt.NDArray[np.int64]
_Early: TypeAlias = Mapping[int, Mapping[int, Ids]]
"""By request and table: ids, rising, whose rows are needed after this step."""

_TURN_S, _MOST_TURNS = 0.004, 4
"""A turn has to take the link so long to be worth its messages; measured by `make bench-embeddings`."""
_WANTED_FRAC = 0.4
"""Of a member's rows, about, where ids follow Zipf's law."""
_MARKS_FRAC = 1 / 8
"""Of the bytes of a member's gradients: marks of more than that, as in a large group, do not pay."""
_SCATTER, _HALF = np.uint64(0xD6E8FEB86659FD93), np.uint64(32)


@dataclass(frozen=True, slots=True)
class Turns:
    """Those of a step.

    Args:
        num_wanted: turns of wanted rows, after which there is one more.
        of_ids: by table, the turn of each id.
        requests: none of whose rows are in the last turn.
    """

    num_wanted: int
    of_ids: dict[int, Ids]
    requests: Collection[int]


class RowTurns:
    """A member's view of what its group wants next.

    Args:
        client: this worker's end.
        tables: all tables of the job.
    """

    def __init__(self, client: WorkerClient, tables: Sequence[TableSpec]) -> None:
        self._client = client
        self._tables = tables
        self._turn_bytes = _TURN_S * client.channel.slowest_link_bytes_per_s
        forgets = any(spec.comes_and_goes for spec in tables)  # then any step may change any row
        self._cuts = self._turn_bytes > 0 and not forgets
        self._generation = -1
        self._sizes = np.zeros((1, 2), np.int64)
        """By member: ids that it wants, and bytes of their gradients."""
        self._marks = np.zeros(0, np.uint8)
        self._marked: Collection[int] = ()
        """This member's requests."""

    def tell(self, early: _Early) -> list[RequestHandle]:
        """Begin to join the marks of all members. Collective over the group, with each gradient that it sums."""
        members = self._client.group.workers
        if not self._cuts or len(members) == 1:
            return []
        num_marks = self._marks_bytes() if self._generation == self._client.grouping.generation else 0
        sizes, is_wanted = np.zeros((len(members), 2), np.int64), np.zeros(8 * num_marks, np.bool_)
        for table, ids in (pair for request in early.values() for pair in request.items()):
            sizes[members.index(self._client.rank)] += ids.size, self._bytes(table, ids.size)
            if num_marks:
                is_wanted[_scatter(table, ids, is_wanted.size)] = True
        told = np.concatenate([sizes.reshape(-1).view(np.uint8), np.packbits(is_wanted)])
        self._sizes, self._marks = told[: sizes.nbytes].view(np.int64).reshape(-1, 2), told[sizes.nbytes :]
        self._generation, self._marked = self._client.grouping.generation, set(early)
        return [self._client.allreduce(told)]

    def cut(self, ids: Mapping[int, Ids], early: _Early) -> Turns | None:
        """The turns of a step with these ids, by table; None: it goes at once."""
        if len(self._client.group.workers) == 1:
            return self._cut_alone(ids, early) if self._cuts and early else None
        if self._generation != self._client.grouping.generation or not self._marks.any():
            return None
        marks = np.unpackbits(self._marks).view(np.bool_)
        is_wanted = {table: marks[_scatter(table, own, marks.size)] for table, own in ids.items()}
        return self._turns(ids, is_wanted, _WANTED_FRAC * self._sizes[:, 1].max(), self._marked)

    def _cut_alone(self, ids: Mapping[int, Ids], early: _Early) -> Turns:
        is_wanted, num_bytes = {}, 0
        for table, own in ids.items():
            is_wanted[table], places = np.zeros(own.size, np.bool_), np.empty_like(own)
            for request in early.values():
                kernels.find_ids(request.get(table, own[:0]), own, places)
                is_wanted[table] |= places >= 0
            num_bytes += self._bytes(table, int(np.count_nonzero(is_wanted[table])))
        return self._turns(ids, is_wanted, num_bytes, early.keys())

    def _turns(
        self,
        ids: Mapping[int, Ids],
        is_wanted: Mapping[int, npt.NDArray[np.bool_]],
        num_bytes: float,
        requests: Collection[int],
    ) -> Turns:
        num = min(max(int(num_bytes / self._turn_bytes), 1), _MOST_TURNS)
        of_ids = {table: np.where(is_wanted[table], _scatter(table, own, num), num) for table, own in ids.items()}
        return Turns(num, of_ids, requests)

    def _marks_bytes(self) -> int:
        """Two bytes for each id that was wanted last time, which all members know; none where that does not pay."""
        size, num_bytes = 2 * int(self._sizes[:, 0].sum()), self._sizes[:, 1].max()
        return size if num_bytes >= self._turn_bytes and size <= _MARKS_FRAC * num_bytes else 0

    def _bytes(self, table: int, num_rows: int) -> int:
        return rows_bytes(codec_of_gradients(self._tables[table].codec), num_rows, self._tables[table].dim)


def _scatter(table: int, ids: Ids, size: int) -> Ids:
    """A number below a size for each id of a table, evenly whatever the ids have in common."""
    mixed = (ids.view(np.uint64) + np.uint64(table << 40)) * _SCATTER >> _HALF
    places: Ids = (mixed * np.uint64(size) >> _HALF).view(np.int64)
    return places
