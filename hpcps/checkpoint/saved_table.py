"""An embedding table in a checkpoint or an export, read in chunks because it may be larger than memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeAlias

from hpcps.comm.channel import Array
from hpcps.core.units import MiB
from hpcps.protocol.table_spec import ANY_ID, RowInit

__all__ = ["Chunk", "SavedTable", "chunk_rows", "saved_tables"]

Chunk: TypeAlias = tuple[Array, Array, Array]
"""Ids [n], values [n, dim] and optimizer state [n, any width]."""

_CHUNK_BYTES = 32 * MiB
_FIRST_RULES = ("sgd", "adagrad", "sparse_adam")
"""The row optimizers of checkpoints that name none, by their number of state values per weight."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedTable:
    """The saved rows of a table.

    Args:
        num_rows: ids are in [0, num_rows).
        dim: values per row.
        num_stored: the number of saved rows.
        chunks: yields them, in any order.
        initial: the seed and standard deviation of all other rows; None: unknown.
        is_seeded: evaluation gives the other ids those rows; otherwise, zeros.
        rule: the row optimizer that the state belongs to; empty: there is no state.
        num_steps: steps that the table has made.
        accesses: its access table, if it used admission or expiry.
    """

    num_rows: int
    dim: int
    num_stored: int
    chunks: Callable[[], Iterator[Chunk]]
    initial: RowInit | None = None
    is_seeded: bool = False
    rule: str = ""
    num_steps: int = 0
    accesses: SavedTable | None = None


def chunk_rows(dim: int) -> int:
    """How many rows of this width are handled at a time."""
    return max(1, _CHUNK_BYTES // (8 + 4 * dim))


def saved_tables(
    sizes: Sequence[tuple[str, int, int]],
    parts: Sequence[Mapping[str, Array]],
    *,
    rules: Sequence[str] = (),
    seeded: Sequence[bool] = (),
) -> list[SavedTable]:
    """The tables of a checkpoint.

    Args:
        sizes: name, number of rows and width of each table.
        parts: the arrays that each server saved; see `RowSnapshot.arrays`.
        rules: the row optimizer of each table, if the index has them.
        seeded: `SavedTable.is_seeded` of each, if the script state has that.
    """
    found = []
    for index, (_, num_rows, dim) in enumerate(sizes):
        table = _saved_table(parts, index, num_rows=num_rows, dim=dim)
        state_elems = sum(part[f"{index}/state"].size for part in parts)
        num_slots = state_elems // max(1, table.num_stored * dim)
        rule = rules[index] if rules else dict(enumerate(_FIRST_RULES)).get(num_slots, "")
        other = index + len(sizes)
        is_tracked = any(len(part.get(f"{other}/ids", ())) for part in parts)
        accesses = _saved_table(parts, other, num_rows=num_rows, dim=2) if is_tracked else None
        is_seeded = seeded[index] if seeded else num_rows != ANY_ID or not table.num_steps
        found.append(replace(table, is_seeded=is_seeded, rule=rule, accesses=accesses))
    return found


def _saved_table(parts: Sequence[Mapping[str, Array]], index: int, *, num_rows: int, dim: int) -> SavedTable:
    seed, scale, num_steps = (parts[0][f"{index}/{name}"][0] for name in ("seed", "scale", "steps"))
    return SavedTable(
        num_rows=num_rows,
        dim=dim,
        num_stored=sum(part[f"{index}/ids"].size for part in parts),
        chunks=partial(_chunks, parts, index, dim),
        initial=RowInit(int(seed), float(scale)),
        num_steps=int(num_steps),
    )


def _chunks(parts: Sequence[Mapping[str, Array]], index: int, dim: int) -> Iterator[Chunk]:
    for part in parts:
        ids, values, state = (part[f"{index}/{name}"] for name in ("ids", "values", "state"))
        for begin in range(0, ids.size, chunk_rows(dim)):
            rows = slice(begin, begin + chunk_rows(dim))
            yield ids[rows], values.reshape(ids.size, dim)[rows], state.reshape(ids.size, -1)[rows]
