"""The entries of an export or a ``state_dict`` for a table of which only some rows are stored."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from hpcps import kernels
from hpcps.comm.channel import Array
from hpcps.errors import ConfigError
from hpcps.protocol.table_spec import ANY_ID, RowInit

__all__ = ["ENTRIES", "KeyedRows", "as_floats", "initial_rows"]

ENTRIES = ("ids", "rows", "seed", "std", "training_seed", "training_std")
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

    def chunks(self, num_rows: int) -> Iterator[tuple[Array, Array]]:
        """Yield this many ids at a time, and their rows."""
        for begin in range(0, len(self.ids), num_rows):
            yield self.ids[begin : begin + num_rows].numpy(), as_floats(self.rows[begin : begin + num_rows])

    def look_up(self, ids: Array, out: Array) -> None:
        """Write the rows of those ids that have one to ``out``, of shape [ids, dim]."""
        known = self.ids.numpy()
        if known.size:
            places = np.searchsorted(known, ids)
            is_stored = known.take(places, mode="clip") == ids
            out[is_stored] = as_floats(self.rows[torch.from_numpy(places[is_stored])])


def _find_initial(state: Mapping[str, Any], prefix: str) -> RowInit | None:
    if f"{prefix}seed" not in state:
        return None
    std = float(state.get(f"{prefix}std", math.nan))
    if not 0 <= std < math.inf:
        raise ConfigError(f"cannot load {prefix}seed: {prefix}std is missing or out of range; need 0 or more")
    return RowInit(int(state[f"{prefix}seed"]), std)


def as_floats(rows: torch.Tensor) -> Array:
    """Rows of any dtype and device as a contiguous float32 array."""
    return np.ascontiguousarray(rows.detach().float().cpu().numpy())


def initial_rows(ids: Array, dim: int, initial: RowInit) -> Array:
    """The rows that a seed and a standard deviation give."""
    rows = np.empty((ids.size, dim), np.float32)
    table = kernels.RowTable(ANY_ID, dim, seed=initial.seed, scale=initial.std, rule="sgd")
    table.look_up(np.ascontiguousarray(ids), rows.reshape(-1))
    return rows
