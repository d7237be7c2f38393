"""Recovers torchrun's global batches from one rank's batch sampler, by replaying copies of it as the other ranks.

The script's own sampler advances exactly as it would under torchrun. The copies run only when a batch is cut unevenly.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import Any, TypeVar

from torch.utils.data import DataLoader

from hpcps.torch.rng import read_random, write_random

__all__ = ["GlobalBatch", "RankBatches", "is_sharded", "with_batch_sampler"]

_Loader = TypeVar("_Loader", bound=DataLoader[Any])
_MAX_WRAPPERS = 8


def is_sharded(batch_sampler: object, *, rank: int, world_size: int) -> bool:
    """Return whether a batch sampler is known to yield the part of ``rank`` among ``world_size`` ranks."""
    found = _find_rank(batch_sampler)
    return found is not None and (getattr(found[0], found[1]), getattr(found[0], found[2])) == (rank, world_size)


def with_batch_sampler(loader: _Loader, batch_sampler: object) -> _Loader:
    """Return a shallow copy of a loader with another batch sampler. Its class and all other attributes are kept."""
    other = copy.copy(loader)
    vars(other)["batch_sampler"] = batch_sampler
    return other


def _find_rank(sampler: object) -> tuple[object, str, str] | None:
    """Return the sampler that selects a rank's samples, and the names of its rank and world-size attributes."""
    for _ in range(_MAX_WRAPPERS):
        fields = getattr(sampler, "__dict__", {})
        if {"rank", "num_replicas"} <= fields.keys():  # DistributedSampler, and the many samplers modeled on it
            return sampler, "rank", "num_replicas"
        if type(sampler).__name__ == "BatchSamplerShard":  # accelerate and Trainer
            return sampler, "process_index", "num_processes"
        sampler = fields.get("batch_sampler", fields.get("sampler", fields.get("batches")))
    return None


class RankBatches:
    """The global batches of a batch sampler for which `is_sharded` holds. Other attributes are that sampler's."""

    def __init__(self, batches: Iterable[Iterable[Any]], dataset: object) -> None:
        self.batches = batches
        self._dataset = dataset

    def __len__(self) -> int:
        return len(self.batches)  # type: ignore[arg-type]

    def __getattr__(self, name: str) -> Any:
        if name == "batches" or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.batches, name)

    def __iter__(self) -> Iterator[GlobalBatch]:
        replay = _Replay(self.batches, self._dataset)
        for index, own in enumerate(self.batches):
            yield GlobalBatch(list(own), replay, index)


class GlobalBatch:
    """The samples of all ranks in one step.

    Attributes:
        own: the indices that this rank has under torchrun.
        is_faithful: False once `parts` has shown that a copy of the sampler does not reproduce them.
    """

    def __init__(self, own: list[Any], replay: _Replay, index: int) -> None:
        self.own = own
        self.is_faithful = True
        self._replay = replay
        self._index = index

    @cached_property
    def parts(self) -> list[list[Any]] | None:
        """The indices of each rank; None if a rank has no such batch. Read the batches of an epoch in order."""
        parts = self._replay.parts_at(self._index)
        self.is_faithful = self._replay.is_usable and (parts is None or self._is_own(parts[self._replay.rank]))
        return parts if self.is_faithful else None

    def _is_own(self, part: list[Any]) -> bool:
        return repr(part) == repr(self.own)  # an index may be an array, which has no truth value


class _Replay:
    """One epoch of every rank's batch sampler, starting from the state of this rank's and of the generators."""

    def __init__(self, batches: Iterable[Iterable[Any]], dataset: object) -> None:
        found = _find_rank(batches)
        assert found is not None
        self.rank: int = getattr(found[0], found[1])
        self._world_size: int = getattr(found[0], found[2])
        self._dataset = dataset
        self._random = read_random()
        self._iterators: list[Iterator[Iterable[Any]]] = []
        self._position = 0
        self.is_usable = True
        try:
            self._start = self._copy(batches)
        except Exception:  # a script's sampler may hold anything; it is then not balanced
            self.is_usable = False

    def parts_at(self, index: int) -> list[list[Any]] | None:
        parts: list[Iterable[Any] | None] = [None]
        while self.is_usable and self._position <= index:
            parts = [next(each, None) for each in self._iterators] if self._position else self._first_parts()
            self._position += 1
        found = [list(part) for part in parts if part is not None]
        return found if len(found) == self._world_size else None

    def _first_parts(self) -> list[Iterable[Any] | None]:
        """Start all copies. Samplers shuffle at their first batch, possibly with the global generators."""
        outside, parts = read_random(), []
        try:
            for rank in range(self._world_size):
                twin = self._copy(self._start)
                found = _find_rank(twin)
                assert found is not None
                setattr(found[0], found[1], rank)
                write_random(self._random)
                self._iterators.append(iter(twin))
                parts.append(next(self._iterators[-1], None))
        finally:
            write_random(outside)
        return parts

    def _copy(self, batches: Iterable[Iterable[Any]]) -> Iterable[Iterable[Any]]:
        return copy.deepcopy(batches, {id(self._dataset): self._dataset})
