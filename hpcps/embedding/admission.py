"""When the ids of a table were there: who is not trained yet, and who is forgotten.

All of it follows from the steps of the table alone, so servers and threads change no result. What is known of an id is
a row of a table of its own: how many steps had it, and which was the last. So it goes wherever rows go.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import numpy as np

from hpcps import kernels
from hpcps.comm.channel import Array
from hpcps.compression.spec import Codec
from hpcps.embedding.protocol import NUM_PARTS
from hpcps.embedding.table_spec import TableSpec

__all__ = ["Admission", "visits_spec"]


def visits_spec(spec: TableSpec) -> TableSpec:
    """The table that says when ids of another one were there: at first never."""
    return dataclasses.replace(spec, dim=2, scale=0.0, rule="sgd", codec=Codec.NONE, admit_after=1, expire_after=0)


class Admission:
    """A step of a table.

    Args:
        spec: of the table.
        visits: what is known of its ids.
        step: number of the step, from 1.
    """

    def __init__(self, spec: TableSpec, visits: kernels.RowTable, step: int) -> None:
        self._spec = spec
        self._visits = visits
        self._step = step

    def admit(self, ids: Sequence[Array], gradients: Sequence[Array]) -> tuple[list[Array], list[Array]]:
        """Note that the step has these ids; returns those that have come often enough, and their gradients."""
        some = np.unique(np.concatenate(ids))
        found = self._look_up(some)
        found[:, 0] += 1
        found[:, 1] = self._step
        self._visits.restore(some, found.reshape(-1), np.empty(0, np.float32))
        is_in = found[:, 0] >= self._spec.admit_after
        if is_in.all():
            return list(ids), list(gradients)
        places = [is_in[np.searchsorted(some, own)] for own in ids]
        rows = [each.reshape(own.size, self._spec.dim) for each, own in zip(gradients, ids, strict=True)]
        return (
            [own[there] for own, there in zip(ids, places, strict=True)],
            [each[there].reshape(-1) for each, there in zip(rows, places, strict=True)],
        )

    def forget(self, table: kernels.RowTable) -> Array:
        """Forget rows of a part of the table that were not there for long; returns their ids.

        The parts take turns, so that all are looked through within a quarter of that time, or 256 steps.
        """
        pause = max(1, self._spec.expire_after // (4 * NUM_PARTS))
        if not self._spec.expire_after or self._step % pause:
            return np.empty(0, np.int64)
        ids = self._visits.touched(self._step // pause % NUM_PARTS)
        old = ids[self._step - self._look_up(ids)[:, 1] >= self._spec.expire_after]
        table.forget(old)
        self._visits.forget(old)
        return old

    def _look_up(self, ids: Array) -> Array:
        found = np.empty((ids.size, 2), np.float32)
        self._visits.look_up(ids, found.reshape(-1))
        return found
