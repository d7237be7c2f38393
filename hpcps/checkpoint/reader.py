"""The state in a checkpoint, found by the names of tensors, however it was and is cut into shards.

A server's file holds of each shard, below ``shards/<key>/``:

    values            its parameters
    memory/<word>     what the optimizer remembers of each element, for example exp_avg
    marks/<word>      by piece, whether it does
    counts/<word>     by piece, what it remembers in one number, for example step; nan: nothing
    other/<piece>/..  what has another shape than the tensor
    owed              the residual of pushes to the servers' optimizer, where there is one
    residual/<name>   those of the two-hop exchange: of a worker's pushes by its number, and of the replies
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from hpcps.checkpoint.directory import Checkpoint
from hpcps.checkpoint.hdf5_file import read_file
from hpcps.core.plan import Piece, Route, Shard, TensorSpec
from hpcps.errors import StorageError

__all__ = ["Saved", "SavedShard", "lay_out", "misfits"]

Array: TypeAlias = npt.NDArray[Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedShard:
    """What a checkpoint has of a shard as it is now.

    Args:
        values: its parameters.
        memory: what the optimizer remembers, by ``<piece>/<word>``.
        owed: the sum of all its residuals.
        residuals: those of the two-hop exchange, by ``residual/<name>``.
    """

    values: Array
    memory: dict[str, Array]
    owed: Array
    residuals: dict[str, Array] = field(default_factory=dict)


class Saved:
    """A checkpoint that is being read. Files are read as a whole, and once.

    Args:
        checkpoint: which one.
        route: how the shards were cut.
        tensors: the model then.
    """

    def __init__(self, checkpoint: Checkpoint, *, route: Route, tensors: Sequence[TensorSpec]) -> None:
        self._checkpoint = checkpoint
        self._tensors = tensors
        self._files: dict[str, dict[str, Array]] = {}
        self._shards: dict[int, dict[str, Array]] = {}
        self._keys: dict[int, list[int]] = {}
        """By server: shards that it held."""
        self._places: dict[tuple[int, str], list[tuple[Shard, int, Piece]]] = {}
        for shard in route.shards:
            self._keys.setdefault(shard.server, []).append(shard.key)
            for index, piece in enumerate(shard.pieces):
                spec = tensors[piece.tensor]
                self._places.setdefault((spec.part, spec.name), []).append((shard, index, piece))

    @property
    def about(self) -> dict[str, Any]:
        """What the job said of itself."""
        return self._checkpoint.about

    def arrays(self, server: int) -> dict[str, Array]:
        """All that a server wrote.

        Raises:
            StorageError: its file is damaged.
        """
        name = f"server-{server}.h5"
        if name not in self._files:
            facts = next((facts for facts in self._checkpoint.files if facts.name == name), None)
            if facts is None:
                raise StorageError(f"cannot use {self._checkpoint.path}: it has no {name}")
            self._files[name] = read_file(self._checkpoint.path, facts)
        return self._files[name]

    def tables(self) -> list[dict[str, Array]]:
        """Rows of embedding tables, of each server that there was: see `Rows.arrays`.

        Raises:
            StorageError: a file is damaged.
        """
        return [
            {name.partition("/")[2]: array for name, array in self.arrays(server).items() if name.startswith("tables/")}
            for server in range(len(self._checkpoint.files))
        ]

    def shard(self, shard: Shard, tensors: Sequence[TensorSpec]) -> SavedShard:
        """The state of a shard.

        Args:
            shard: as it is cut now.
            tensors: the model now.

        Raises:
            StorageError: a file that has a part of it is damaged.
        """
        found = SavedShard(
            values=np.empty(shard.numel, shard.dtype), memory={}, owed=np.zeros(shard.numel, shard.dtype)
        )
        for index, piece in enumerate(shard.pieces):
            spec = tensors[piece.tensor]
            for old, old_index, old_piece in self._places.get((spec.part, spec.name), ()):
                begin, end = max(piece.start, old_piece.start), min(piece.stop, old_piece.stop)
                if begin < end or piece.numel == 0:
                    into = slice(piece.offset + begin - piece.start, piece.offset + end - piece.start)
                    since = slice(old_piece.offset + begin - old_piece.start, old_piece.offset + end - old_piece.start)
                    self._take(found, old, old_index, since, index=index, piece=piece, into=into)
        return found

    def whole(self) -> Iterator[tuple[Shard, SavedShard]]:
        """The state of each tensor, as a shard of its own.

        Raises:
            StorageError: a file is damaged.
        """
        for key, spec in enumerate(self._tensors):
            pieces = (Piece(tensor=key, start=0, stop=spec.numel, offset=0),)
            shard = Shard(key=key, server=0, dtype=spec.dtype, begin=0, numel=spec.numel, pieces=pieces)
            yield shard, self.shard(shard, self._tensors)

    def _take(
        self, found: SavedShard, old: Shard, old_index: int, since: slice, *, index: int, piece: Piece, into: slice
    ) -> None:
        """Copy what two cuts have in common."""
        for word, array in self._of(old).items():
            kind, _, name = word.partition("/")
            if word == "values":
                found.values[into] = array[since]
            elif word == "owed":
                found.owed[into] += array[since]
            elif kind == "residual":
                found.owed[into] += array[since]
                found.residuals.setdefault(word, np.zeros_like(found.owed))[into] = array[since]
            elif kind == "memory" and self._of(old)[f"marks/{name}"][old_index]:
                whole = found.memory.setdefault(f"{index}/{name}", np.zeros(piece.numel, array.dtype))
                whole[into.start - piece.offset : into.stop - piece.offset] = array[since]
            elif kind == "counts" and not np.isnan(array[old_index]):
                found.memory[f"{index}/{name}"] = np.array(array[old_index])
            elif kind == "other" and name.startswith(f"{old_index}/"):
                found.memory[f"{index}/{name.partition('/')[2]}"] = np.array(array)

    def _of(self, old: Shard) -> dict[str, Array]:
        """What there is of a shard, by what stands behind its key."""
        if old.key not in self._shards:
            self._shards |= {key: {} for key in self._keys[old.server]}
            for name, array in self.arrays(old.server).items():
                kind, _, rest = name.partition("/")
                if kind == "shards":
                    key, _, word = rest.partition("/")
                    self._shards[int(key)][word] = array
        return self._shards[old.key]


def lay_out(
    shard: Shard, values: Array, memory: Mapping[str, Array], *, spare: Mapping[str, Array] = MappingProxyType({})
) -> dict[str, Array]:
    """Copies of a shard's state as a file has them, by what stands behind the key.

    Args:
        shard: as it is cut now.
        values: its parameters.
        memory: what the optimizer remembers, by ``<piece>/<word>``.
        spare: copies of an earlier state, which are written over: new memory takes ten times as long.
    """

    def room(name: str, dtype: np.dtype[Any]) -> Array:
        old = spare.get(name)
        fits = old is not None and (old.size, old.dtype) == (shard.numel, dtype)
        return old if old is not None and fits else np.zeros(shard.numel, dtype)

    found = {"values": room("values", values.dtype)}
    found["values"][:] = values
    num_pieces = len(shard.pieces)
    for name, array in memory.items():
        number, _, word = name.partition("/")
        piece = shard.pieces[int(number)]
        if array.ndim == 0:
            found.setdefault(f"counts/{word}", np.full(num_pieces, np.nan, array.dtype))[int(number)] = array
        elif array.size == piece.numel:
            whole = found.setdefault(f"memory/{word}", room(f"memory/{word}", array.dtype))
            whole[piece.offset : piece.offset + piece.numel] = array.reshape(-1)
            found.setdefault(f"marks/{word}", np.zeros(num_pieces, np.uint8))[int(number)] = 1
        else:
            found[f"other/{name}"] = array.copy()
    return found


def misfits(before: Sequence[TensorSpec], now: Sequence[TensorSpec]) -> list[str]:
    """What keeps a model from going on from another one's state, a line each."""
    old, new = ({(spec.part, spec.name): (spec.numel, spec.dtype) for spec in each} for each in (before, now))
    found = [f"{name} is missing" for part, name in sorted(new.keys() - old.keys())]
    found += [f"{name} is too much" for part, name in sorted(old.keys() - new.keys())]
    for part, name in sorted(old.keys() & new.keys()):
        if old[part, name] != new[part, name]:
            saved, here = (f"{numel} {dtype}" for numel, dtype in (old[part, name], new[part, name]))
            found.append(f"{name} has {saved}, need {here}")
    return found
