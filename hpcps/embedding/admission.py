"""Admission and expiry of ids: which ids are not trained yet, and which rows are evicted.

Both depend only on the steps of the table, so the number of servers or threads does not change results. An access
table has one row per id, with the number of steps in which the id occurred and the last of them. It is migrated and
saved like any other table.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import numpy as np

from hpcps import kernels
from hpcps.comm.channel import Array
from hpcps.core.codecs import Codec
from hpcps.embedding.protocol import NUM_PARTS
from hpcps.protocol.table_spec import TableSpec

__all__ = ["Admission", "access_spec"]


def access_spec(spec: TableSpec) -> TableSpec:
    """The spec of a table's access table, whose rows start at zero."""
    return dataclasses.replace(spec, dim=2, scale=0.0, rule="sgd", codec=Codec.NONE, admit_after=1, expire_after=0)


class Admission:
    """Admission and expiry for one step of a table.

    Args:
        spec: describes the table.
        accesses: its access table.
        step: number of the step, from 1.
    """

    def __init__(self, spec: TableSpec, accesses: kernels.RowTable, step: int) -> None:
        self._spec = spec
        self._accesses = accesses
        self._step = step

    def admit(self, ids: Sequence[Array], gradients: Sequence[Array]) -> tuple[list[Array], list[Array]]:
        """Record that these ids occur in the step. Returns those that occurred often enough, and their gradients."""
        unique = np.unique(np.concatenate(ids))
        found = self._look_up(unique)
        found[:, 0] += 1
        found[:, 1] = self._step
        self._accesses.restore(unique, found.reshape(-1), np.empty(0, np.float32))
        is_admitted = found[:, 0] >= self._spec.admit_after
        if is_admitted.all():
            return list(ids), list(gradients)
        masks = [is_admitted[np.searchsorted(unique, own)] for own in ids]
        kept = [rows.reshape(-1, self._spec.dim)[mask].ravel() for rows, mask in zip(gradients, masks, strict=True)]
        return [own[mask] for own, mask in zip(ids, masks, strict=True)], kept

    def admit_loaded(self, ids: Array) -> None:
        """Treat ids whose rows were loaded without an access table as admitted, and as used in this step."""
        self.restore(ids, np.tile(np.array([self._spec.admit_after, 0], np.float32), (ids.size, 1)), saved_step=0)

    def restore(self, ids: Array, accesses: Array, *, saved_step: int) -> None:
        """Store rows of an access table that was saved at ``saved_step``; each id keeps its age."""
        shifted = accesses + np.array([0, self._step - saved_step], np.float32)
        self._accesses.restore(ids, shifted.reshape(-1), np.empty(0, np.float32))

    def evict(self, table: kernels.RowTable) -> Array:
        """Evict the expired rows in one part of the table, and return their ids.

        Parts are scanned round-robin. A full sweep takes a quarter of ``expire_after``, but at least 256 steps.
        """
        period = max(1, self._spec.expire_after // (4 * NUM_PARTS))
        if not self._spec.expire_after or self._step % period:
            return np.empty(0, np.int64)
        ids = self._accesses.touched(self._step // period % NUM_PARTS)
        expired = ids[self._step - self._look_up(ids)[:, 1] >= self._spec.expire_after]
        if self._spec.padding_idx is not None:  # it would return with random values
            expired = expired[expired != self._spec.padding_idx]
        table.forget(expired)
        self._accesses.forget(expired)
        return expired

    def _look_up(self, ids: Array) -> Array:
        found = np.empty((ids.size, 2), np.float32)
        self._accesses.look_up(ids, found.reshape(-1))
        return found
