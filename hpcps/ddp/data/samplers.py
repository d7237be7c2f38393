"""Finds the parts of a script's batch sampler that select one rank's samples, and makes copies for the other ranks."""

from __future__ import annotations

import copy
import itertools
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple, TypeAlias

from torch import Tensor
from torch.utils.data import Dataset

__all__ = ["Batches", "RankHolder", "copies_for_ranks", "copy_sampler", "rank_holders"]

Batches: TypeAlias = Iterable[Iterable[Any]]

_RANKS = ("rank", "global_rank", "process_index", "data_parallel_rank", "dp_rank", "_rank")
_SIZES = (
    "num_replicas",
    "world_size",
    "num_processes",
    "data_parallel_size",
    "dp_size",
    "_num_replicas",
    "_world_size",
)
"""The attributes of ``DistributedSampler``, of accelerate's and Megatron's samplers, and their usual variants."""
_MAX_PARTS = 64
"""Objects in a batch sampler that are searched."""


class RankHolder(NamedTuple):
    """A sampler that knows its rank, which is in the attribute ``name``."""

    sampler: Any
    name: str
    rank: int
    world_size: int


def rank_holders(batches: object) -> list[RankHolder]:
    """Return the outermost sampler with a rank, and those that have the same one, as for several tasks."""
    found: list[RankHolder] = []
    parts = [batches]
    for part in itertools.islice(parts, _MAX_PARTS):
        fields = getattr(part, "__dict__", {})
        name = next((each for each in _RANKS if isinstance(fields.get(each), int)), None)
        size = next((fields[each] for each in _SIZES if isinstance(fields.get(each), int)), None)
        if name is not None and size is not None:
            found.append(RankHolder(part, name, fields[name], size))
        for inner in _inner_samplers(fields.values()):
            if not any(inner is each for each in parts):
                parts.append(inner)
    return [each for each in found if (each.rank, each.world_size) == (found[0].rank, found[0].world_size)]


def copy_sampler(batches: Batches, dataset: object) -> Batches:
    """Return a copy of a batch sampler that shares only the dataset with it."""
    return copy.deepcopy(batches, {id(dataset): dataset})


def copies_for_ranks(batches: Batches, dataset: object, *, shares: bool) -> Iterator[Batches]:
    """Yield a copy of a batch sampler for each rank.

    Args:
        batches: has `rank_holders`.
        dataset: is not copied.
        shares: the only rank holder distributes the batches of its ``batch_sampler``, which then runs once for all.
    """
    holder = rank_holders(batches)[0]
    inner = holder.sampler.batch_sampler if shares else None
    queues: list[deque[Iterator[Any]]] = [deque() for _ in range(holder.world_size)]
    source = None if inner is None else copy_sampler(inner, dataset)
    for rank in range(holder.world_size):
        memo: dict[int, Any] = {id(dataset): dataset}
        if source is not None:
            memo[id(inner)] = _SharedBatches(source, queues, rank)
        twin = copy.deepcopy(batches, memo)
        for each in rank_holders(twin):
            vars(each.sampler)[each.name] = rank
        yield twin


class _SharedBatches:
    """One rank's view of a batch sampler that runs once for all ranks. It keeps the batches that some rank lacks."""

    def __init__(self, source: Batches, queues: list[deque[Iterator[Any]]], rank: int) -> None:
        self._source = source
        self._queues = queues
        self._index = rank

    def __iter__(self) -> Iterator[list[Any]]:
        if not self._queues[self._index]:
            branches = itertools.tee(map(list, self._source), len(self._queues))
            for queue, branch in zip(self._queues, branches, strict=True):
                queue.append(branch)
        return map(list, self._queues[self._index].popleft())  # accelerate extends the last batch in place

    def __len__(self) -> int:
        return len(self._source)  # type: ignore[arg-type]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._source, name)


def _inner_samplers(values: Iterable[object]) -> Iterator[object]:
    for value in values:
        is_few = isinstance(value, list | tuple | dict) and len(value) <= _MAX_PARTS
        members: Any = value.values() if isinstance(value, dict) else value
        for each in members if is_few else [value]:
            if hasattr(type(each), "__iter__") and hasattr(each, "__dict__") and not isinstance(each, Dataset | Tensor):
                yield each
