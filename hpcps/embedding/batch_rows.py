"""The rows that one batch needs from all tables: one request fetches them, and each lookup then takes its part.

The announced ids are only a hint. A lookup is served here if all of its ids are among them, so a wrong hint costs time
and never changes a result.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import cached_property

import numpy as np

from hpcps import kernels
from hpcps.embedding.client import Ids, RowClient
from hpcps.worker.client import Array

__all__ = ["BatchRows", "UniqueIds"]


class UniqueIds:
    """The deduplicated ids of a lookup.

    Args:
        ids: of any shape. They are copied, because the script may change them.

    Attributes:
        unique: the distinct ids, ascending.
        inverse: the index of each id in ``unique``, flattened.
    """

    def __init__(self, ids: Ids) -> None:
        self._given = ids.tobytes()
        unique = np.empty(ids.size, np.int64)
        self.inverse = np.empty(ids.size, np.int64)
        self.unique = unique[: kernels.unique_ids(np.frombuffer(self._given, np.int64), unique, self.inverse)]

    def equals(self, ids: Ids) -> bool:
        """Whether these are the same ids in the same order."""
        return ids.size == self.inverse.size and ids.tobytes() == self._given

    def within(self, num_rows: int) -> Ids:
        """The distinct ids that a table of this size has; `unique` itself if it has all."""
        unique = self.unique
        if not unique.size or (unique.item(0) >= 0 and unique.item(-1) < num_rows):
            return unique
        return unique[(unique >= 0) & (unique <= num_rows - 1)]


class BatchRows:
    """The announced ids of a batch, and their rows once a lookup has needed them.

    Args:
        client: fetches the rows.
        ids: by table number. Those outside their table are left out, because the script may still correct them.
        stored_only: the tables that give zeros for an id without a stored row.
    """

    def __init__(self, client: RowClient, ids: Mapping[int, Ids], stored_only: Collection[int]) -> None:
        self._client = client
        self._given = ids
        self._stored_only = stored_only
        self._request: int | None = None
        self._rows: dict[int, Array] | None = None

    @cached_property
    def ids(self) -> dict[int, UniqueIds]:
        """The deduplicated ids, by table."""
        return {table: UniqueIds(own) for table, own in self._given.items()}

    @cached_property
    def _wanted(self) -> dict[int, Ids]:
        return {table: own.within(self._client.tables[table].num_rows) for table, own in self.ids.items()}

    @property
    def has_rows(self) -> bool:
        """True if `rows` will not wait."""
        return self._rows is not None

    def request(self, *, early: bool = False) -> None:
        """Request the rows, unless that is done. ``early``: a step comes first, so fetch again what it changes."""
        if self._request is None and self._given:
            self._request = self._client.request(self._wanted, early=early, stored_only=self._stored_only)

    def find(self, table: int, unique: Ids, *, stored_only: bool) -> Ids | slice | None:
        """Where some sorted ids are among the rows of a table; None if any is missing."""
        if table not in self._given or stored_only != (table in self._stored_only):
            return None
        if unique is self._wanted[table]:
            return slice(None)
        places = np.empty_like(unique)
        kernels.find_ids(self._wanted[table], unique, places)
        return places if places.min() >= 0 else None

    def rows(self) -> dict[int, Array]:
        """The rows by table, as they are after all steps of this worker."""
        if self._request is not None:
            self._rows = self._client.wait(self._request)
            self._request = None
        elif self._rows is None:
            self._rows = self._client.look_up(self._wanted, stored_only=self._stored_only)
        return self._rows

    def expire(self) -> None:
        """Forget the rows that were taken, because a step changes them. A pending request stays valid."""
        self._rows = None

    def cancel(self) -> None:
        """Complete a pending request, so that the servers stop tracking it, and forget the rows."""
        if self._request is not None:
            self.rows()
        self.expire()
