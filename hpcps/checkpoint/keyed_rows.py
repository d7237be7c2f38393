"""The entries of an export or a ``state_dict`` for a table of which only some rows are stored.

These and matrices are read and copied in chunks.
"""

from __future__ import annotations

import math
import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, cast

import numpy as np
import torch

from hpcps import kernels
from hpcps.comm.channel import Array
from hpcps.errors import ConfigError
from hpcps.protocol.table_spec import ANY_ID, RowInit

__all__ = ["ENTRIES", "KeyedRows", "copy_rows", "gather_rows", "initial_rows", "row_chunks"]

ENTRIES = ("ids", "rows", "seed", "std", "training_seed", "training_std")
CHUNK_ROWS = 1 << 16
"""Rows read or written at a time, so that no worker holds a whole table in memory."""
_CHECKED_IDS = 1 << 20
"""Ids that are compared at a time."""


@dataclass(frozen=True, eq=False)
class KeyedRows:
    """The stored rows of a table.

    Args:
        ids: int64, ascending.
        rows: one for each id.
        initial: the seed and standard deviation of all other rows; None: a hashed table has zeros there.
        training_initial: those from which such a table starts other rows in training; exports lack them.
    """

    ids: torch.Tensor
    rows: torch.Tensor
    initial: RowInit | None = None
    training_initial: RowInit | None = None

    def __getstate__(self) -> list[Any]:
        """A pickled table holds each `RowInit` as a plain pair."""
        return [self.ids, self.rows, *(each and tuple(each) for each in (self.initial, self.training_initial))]

    def __setstate__(self, state: list[Any]) -> None:
        ids, rows, *pairs = state
        vars(self).update(vars(KeyedRows(ids, rows, *(each and RowInit(*each) for each in pairs))))

    @classmethod
    def find(cls, state: Mapping[str, Any], prefix: str) -> KeyedRows | None:
        """Take a table's entries from a state dict; None if it has none.

        Raises:
            ConfigError: they are not as in an export.
        """
        if f"{prefix}ids" not in state or f"{prefix}rows" not in state:
            return None
        ids, rows = (torch.as_tensor(state[prefix + name]).detach() for name in ("ids", "rows"))
        if ids.dtype != torch.int64 or rows.dim() != 2 or ids.shape != rows.shape[:1]:
            raise ConfigError(
                f"cannot load {prefix}rows: got {ids.dtype} ids of {tuple(ids.shape)} and rows of {tuple(rows.shape)};"
                " need one int64 id for each row"
            )
        ids = ids.cpu().contiguous()
        pieces = (ids[begin : begin + _CHECKED_IDS + 1] for begin in range(0, len(ids), _CHECKED_IDS))
        if any(piece[0] < 0 or (piece[1:] <= piece[:-1]).any() for piece in pieces):
            raise ConfigError(f"cannot load {prefix}ids: need distinct ids of 0 or more in ascending order; sort them")
        return cls(ids, rows, _find_initial(state, prefix), _find_initial(state, f"{prefix}training_"))

    def entries(self, prefix: str) -> dict[str, torch.Tensor]:
        """The entries for a state dict."""
        found = {f"{prefix}ids": self.ids, f"{prefix}rows": self.rows}
        for start, initial in ((prefix, self.initial), (f"{prefix}training_", self.training_initial)):
            if initial is not None:
                found[f"{start}seed"] = torch.tensor(initial.seed, dtype=torch.int64, device="cpu")
                found[f"{start}std"] = torch.tensor(initial.std, dtype=torch.float64, device="cpu")
        return found

    def look_up(self, ids: Array, out: Array) -> None:
        """Write the rows of those ids that have one to ``out``, of shape [ids, dim]."""
        known = self.ids.numpy()
        if known.size:
            places = np.searchsorted(known, ids)
            is_stored = known.take(places, mode="clip") == ids
            out[is_stored] = _as_floats(self.rows[torch.from_numpy(places[is_stored])])


def _find_initial(state: Mapping[str, Any], prefix: str) -> RowInit | None:
    if f"{prefix}seed" not in state:
        return None
    std = float(state.get(f"{prefix}std", math.nan))
    if not 0 <= std < math.inf:
        raise ConfigError(f"cannot load {prefix}seed: {prefix}std is missing or out of range; need 0 or more")
    return RowInit(int(state[f"{prefix}seed"]), std)


def row_chunks(given: Any) -> Iterator[tuple[Array, Array]]:
    """Yield chunks of ids and their rows, from `KeyedRows` or any matrix that supports slicing."""
    rows = given.rows if isinstance(given, KeyedRows) else given
    for begin in range(0, rows.shape[0], CHUNK_ROWS):
        piece = _as_floats(rows[begin : begin + CHUNK_ROWS])
        ids = begin + np.arange(len(piece))
        yield ids if rows is given else given.ids.numpy()[ids], piece


def gather_rows(read: Callable[[Array], Array], ids: Array, dim: int) -> torch.Tensor:
    """Read the rows of some ids in chunks. Several chunks are backed by a temporary file that is freed with them."""
    if ids.size <= CHUNK_ROWS:
        return torch.tensor(read(ids) if ids.size else np.empty((0, dim), np.float32), device="cpu")
    with tempfile.TemporaryFile() as file:
        file.writelines(read(ids[begin : begin + CHUNK_ROWS]).data for begin in range(0, ids.size, CHUNK_ROWS))
        file.flush()
        return torch.from_numpy(np.memmap(file, np.float32, "r+", shape=(ids.size, dim)))


def copy_rows(given: Any) -> torch.Tensor | KeyedRows:
    """Copy what `row_chunks` accepts to float32 on the CPU."""
    if isinstance(given, KeyedRows):
        return replace(given, ids=given.ids.clone(), rows=cast(torch.Tensor, copy_rows(given.rows)))
    return gather_rows(lambda ids: _as_floats(given[ids[0] : ids[-1] + 1]), np.arange(given.shape[0]), given.shape[1])


def _as_floats(rows: Any) -> Array:
    return np.ascontiguousarray(rows.detach().float().cpu() if isinstance(rows, torch.Tensor) else rows, np.float32)


def initial_rows(ids: Array, dim: int, initial: RowInit) -> Array:
    """The rows that a seed and a standard deviation give."""
    rows = np.empty((ids.size, dim), np.float32)
    table = kernels.RowTable(ANY_ID, dim, seed=initial.seed, scale=initial.std, rule="sgd")
    table.look_up(np.ascontiguousarray(ids), rows.reshape(-1))
    return rows
