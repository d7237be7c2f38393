"""The layout of shards in checkpoint files. State is read by tensor name, so the sharding may change between attempts.

A server's file holds for each shard, under ``shards/<key>/``:

    values            the parameters
    memory/<name>     per-element optimizer state, for example exp_avg
    marks/<name>      for each piece, whether it has that state
    counts/<name>     for each piece, scalar floating-point optimizer state, for example step; NaN: none
    other/<piece>/..  all other optimizer state
    owed              the error-feedback residual of pushes to the server-side optimizer, if any
    residual/<name>   the residuals of the two-hop exchange: of each worker's pushes, and of the responses
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import TypeAlias

import numpy as np

from hpcps.checkpoint.directory import read_checkpoint
from hpcps.core.layout import Piece, Shard, TensorSpec
from hpcps.core.names import plain_name
from hpcps.errors import StorageError
from hpcps.files.hdf5_file import read_file
from hpcps.protocol.arrays import Array
from hpcps.protocol.layout_wire import route_from_json, tensors_from_json
from hpcps.protocol.messages import PUSH_RESIDUAL

__all__ = ["CheckpointReader", "Parts", "SavedShard", "copy_shard", "file_layout", "tensor_mismatches"]

Parts: TypeAlias = list[tuple[int, Array]]
"""Ranges of an array that has one element for each of a shard's: their offsets and contents."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedShard:
    """The saved state of a shard, in the current sharding.

    Args:
        values: the parameters.
        optimizer_state: the optimizer state, by ``<piece>/<name>``.
        residuals: its error-feedback residuals, by ``residual/<name>``.
    """

    values: Array
    optimizer_state: dict[str, Array]
    residuals: dict[str, Array] = field(default_factory=dict)


class CheckpointReader:
    """Reads a checkpoint. Each file is read whole, and at most once.

    Args:
        path: its directory.
        with_optimizer: False leaves the optimizer state out of the shards.
        with_residuals: False leaves their residuals out, which may be as large as the model for each worker.

    Attributes:
        path: the argument.
        metadata: the metadata in its index.

    Raises:
        StorageError: its index is damaged.
        ConfigError: it has the format of another hpcps version.
    """

    def __init__(self, path: Path, *, with_optimizer: bool = True, with_residuals: bool = True) -> None:
        self._omitted: tuple[str, ...] = () if with_residuals else ("owed", "residual")
        self._omitted += () if with_optimizer else ("memory", "marks", "counts", "other")
        self._checkpoint = read_checkpoint(path)
        self.path = path
        self.metadata = self._checkpoint.metadata
        self._route = route_from_json(self.metadata["route"])
        self._tensors = tensors_from_json(self.metadata["tensors"])
        self._files: dict[str, dict[str, Array]] = {}
        self._shards: dict[int, dict[str, Array]] = {}
        self._pieces: dict[tuple[int, str], list[tuple[Shard, int, Piece]]] = {}
        for shard in self._route.shards:
            for index, piece in enumerate(shard.pieces):
                self._pieces.setdefault(_key(self._tensors[piece.tensor]), []).append((shard, index, piece))

    def script_state(self, worker: int = 0) -> bytes:
        """What a worker's `ScriptState` has saved.

        Raises:
            StorageError: the first server's file is damaged.
        """
        return self.arrays(0)[f"workers/{worker}"].tobytes()

    def arrays(self, server: int) -> dict[str, Array]:
        """All arrays in one server's file.

        Raises:
            StorageError: the file is damaged.
        """
        name = f"server-{server}.h5"
        if name not in self._files:
            facts = next((facts for facts in self._checkpoint.files if facts.name == name), None)
            if facts is None:
                raise StorageError(f"cannot use {self.path}: it has no {name}")
            self._files[name] = read_file(self.path, facts)
        return self._files[name]

    def tables(self) -> list[dict[str, Array]]:
        """The embedding rows in each server's file; see `RowSnapshot.arrays`.

        Raises:
            StorageError: a file is damaged.
        """
        return [
            {name.partition("/")[2]: array for name, array in self.arrays(server).items() if name.startswith("tables/")}
            for server in range(len(self._checkpoint.files))
        ]

    def shard(self, shard: Shard, tensors: Sequence[TensorSpec]) -> SavedShard:
        """The saved state of a shard.

        Args:
            shard: a shard of the current route.
            tensors: the current model.

        Raises:
            StorageError: a file that holds part of it is damaged.
        """
        found = SavedShard(values=np.empty(shard.numel, shard.dtype), optimizer_state={})
        for index, piece in enumerate(shard.pieces):
            spec = tensors[piece.tensor]
            for old, old_index, old_piece in self._pieces.get(_key(spec), ()):
                begin = max(piece.start, old_piece.start)
                end = min(piece.stop, old_piece.stop)
                if begin < end or piece.numel == 0:
                    target = slice(piece.offset + begin - piece.start, piece.offset + end - piece.start)
                    source = slice(old_piece.offset + begin - old_piece.start, old_piece.offset + end - old_piece.start)
                    self._copy_overlap(found, old, old_index, source, index=index, piece=piece, target=target)
        return found

    def per_tensor(self) -> Iterator[tuple[Shard, SavedShard]]:
        """The state of each tensor, as a shard of its own.

        Raises:
            StorageError: a file is damaged.
        """
        for key, spec in enumerate(self._tensors):
            pieces = (Piece(tensor=key, start=0, stop=spec.numel, offset=0),)
            shard = Shard(key=key, server=0, dtype=spec.dtype, begin=0, numel=spec.numel, pieces=pieces)
            yield shard, self.shard(shard, self._tensors)

    def _copy_overlap(
        self, found: SavedShard, old: Shard, old_index: int, source: slice, *, index: int, piece: Piece, target: slice
    ) -> None:
        """Copy the overlap of a saved piece and a current piece."""
        for word, array in self._saved_arrays(old).items():
            kind, _, name = word.partition("/")
            if word == "values":
                found.values[target] = array[source]
            elif kind in ("owed", "residual"):
                owner = PUSH_RESIDUAL if kind == "owed" else word
                if owner not in found.residuals:  # setdefault would fill a whole shard for each of its pieces
                    found.residuals[owner] = np.zeros_like(found.values)
                found.residuals[owner][target] += array[source]
            elif kind == "memory" and self._saved_arrays(old)[f"marks/{name}"][old_index]:
                whole = found.optimizer_state.setdefault(f"{index}/{name}", np.zeros(piece.numel, array.dtype))
                whole[target.start - piece.offset : target.stop - piece.offset] = array[source]
            elif kind == "counts" and not np.isnan(array[old_index]):
                found.optimizer_state[f"{index}/{name}"] = np.array(array[old_index])
            elif kind == "other" and name.startswith(f"{old_index}/"):
                found.optimizer_state[f"{index}/{name.partition('/')[2]}"] = np.array(array)

    def _saved_arrays(self, old: Shard) -> dict[str, Array]:
        """The arrays of a saved shard, by their names under ``shards/<key>/``."""
        if old.key not in self._shards:
            self._shards |= {shard.key: {} for shard in self._route.shards if shard.server == old.server}
            for name, array in self.arrays(old.server).items():
                kind, _, rest = name.partition("/")
                key, _, word = rest.partition("/")
                if kind == "shards" and not word.startswith(self._omitted):
                    self._shards[int(key)][word] = array
        return self._shards[old.key]


def file_layout(shard: Shard, memory: Mapping[str, Array]) -> tuple[dict[str, Parts], dict[str, Array]]:
    """Arrange a shard's optimizer state, given by ``<piece>/<name>``, by the names under ``shards/<key>/``.

    Returns: the per-element state without a copy, and copies of all other arrays.
    """
    large: dict[str, Parts] = {}
    small: dict[str, Array] = {}
    num_pieces = len(shard.pieces)
    for name, array in memory.items():
        number, _, word = name.partition("/")
        piece = shard.pieces[int(number)]
        if array.ndim == 0 and array.dtype.kind == "f":
            small.setdefault(f"counts/{word}", np.full(num_pieces, np.nan, array.dtype))[int(number)] = array
        elif array.ndim and array.size == piece.numel:
            large.setdefault(f"memory/{word}", []).append((piece.offset, array.reshape(-1)))
            small.setdefault(f"marks/{word}", np.zeros(num_pieces, np.uint8))[int(number)] = 1
        else:
            small[f"other/{name}"] = array.copy()
    return large, small


def copy_shard(
    shard: Shard,
    values: Array | None,
    memory: Mapping[str, Array],
    *,
    spare: Mapping[str, Array] = MappingProxyType({}),
) -> dict[str, Array]:
    """Copy a shard's state into the file layout.

    Args:
        shard: the shard.
        values: its parameters; None leaves them out.
        memory: its optimizer state, by ``<piece>/<name>``.
        spare: an earlier result whose buffers are reused; copying into fresh memory takes ten times as long.
    """
    large, found = file_layout(shard, memory)
    if values is not None:
        large["values"] = [(0, values)]
    for name, parts in large.items():
        dtype = parts[0][1].dtype
        fits = name in spare and (spare[name].size, spare[name].dtype) == (shard.numel, dtype)
        found[name] = spare[name] if fits else np.zeros(shard.numel, dtype)
        for offset, part in parts:
            found[name][offset : offset + part.size] = part
    return found


def tensor_mismatches(before: Sequence[TensorSpec], now: Sequence[TensorSpec]) -> list[str]:
    """The differences that keep a model from loading another model's state, one phrase each."""
    old, new = ({_key(spec): (spec.numel, spec.dtype) for spec in each} for each in (before, now))
    found = [f"{name} is missing" for part, name in sorted(new.keys() - old.keys())]
    found += [f"{name} is unexpected" for part, name in sorted(old.keys() - new.keys())]
    for part, name in sorted(old.keys() & new.keys()):
        if old[part, name] != new[part, name]:
            saved, here = (f"{numel} {dtype}" for numel, dtype in (old[part, name], new[part, name]))
            found.append(f"{name} has {saved}, need {here}")
    return found


def _key(spec: TensorSpec) -> tuple[int, str]:
    """What identifies a tensor across attempts."""
    return spec.part, plain_name(spec.name)
