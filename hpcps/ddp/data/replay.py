"""Recovers torchrun's global batches from one rank's batch sampler, by replaying copies of it as the other ranks.

Balancing splits each global batch anew, but a script's sampler yields only the part of its own rank. Replaying the
other ranks locally gives the whole batch without communication. The script's own sampler advances exactly as it would
under torchrun, and only its state is saved and restored. The copies run only when a batch is split. Together they hold
about one index per sample, whatever the number of ranks. A sampler is not balanced if it cannot be copied, or if its
copy does not reproduce this rank's own part.

This module also finds the parts of a script's batch sampler that select one rank's samples, and makes copies for the
other ranks.
"""

from __future__ import annotations

import copy
import inspect
import itertools
from collections import deque
from collections.abc import Iterable, Iterator, Sized
from functools import cached_property
from typing import Any, NamedTuple, TypeAlias, TypeVar

from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from hpcps.torch.device.rng import SharedRng, States, read_random, write_random

__all__ = ["GlobalBatch", "RankBatches", "RankEpoch", "is_sharded", "with_batch_sampler", "Batches"]

_Loader = TypeVar("_Loader", bound=DataLoader[Any])
_MAX_RECORDED = 4
"""An epoch is recorded if it has at most this many indices per sample of the dataset."""
_SETTINGS = (int, float, str)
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


def is_sharded(batch_sampler: object, *, rank: int, world_size: int) -> bool:
    """Return whether a batch sampler is known to yield the part of ``rank`` among ``world_size`` ranks."""
    return any((each.rank, each.world_size) == (rank, world_size) for each in rank_holders(batch_sampler))


def with_batch_sampler(loader: _Loader, batch_sampler: object) -> _Loader:
    """Return a shallow copy of a loader with another batch sampler. Its class and all other attributes are kept."""
    other = copy.copy(loader)
    vars(other)["batch_sampler"] = batch_sampler
    return other


class RankBatches:
    """The global batches of a batch sampler for which `is_sharded` holds. Other attributes are that sampler's."""

    def __init__(self, batches: Batches, dataset: object) -> None:
        self.batches = batches
        self._dataset = dataset

    def __len__(self) -> int:
        return len(self.batches)  # type: ignore[arg-type]

    def __getattr__(self, name: str) -> Any:
        if name == "batches" or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.batches, name)

    def __iter__(self) -> RankEpoch:
        return RankEpoch(self.batches, self._dataset)


class RankEpoch:
    """One iteration over the script's batch sampler, which may be endless."""

    def __init__(self, batches: Batches, dataset: object) -> None:
        self._batches = batches
        self._dataset = dataset
        self._index = 0
        # A generator reads the sampler's state only at its first batch; any other __iter__ may change it at once.
        self._replay = None if inspect.isgeneratorfunction(type(batches).__iter__) else _Replay(batches, dataset)
        self._own: Any = iter(batches)

    def __iter__(self) -> RankEpoch:
        return self

    def __next__(self) -> GlobalBatch:
        replay = self._replay = self._replay or _Replay(self._batches, self._dataset)
        own = replay.draw(self._own, self._index)
        self._index += 1
        return GlobalBatch(own, replay, self._index - 1)

    def keeping_state(self, parts: Iterator[list[Any]]) -> Iterator[list[Any]]:
        """Return an iterator over the parts of these batches that saves and resumes like the sampler's."""
        if self._replay is None or not (hasattr(self._own, "state_dict") and hasattr(self._own, "load_state_dict")):
            return parts
        return _Resumable(parts, self._own, self._replay)


class _Resumable(Iterator[list[Any]]):
    """torchdata saves the iterator of a batch sampler, and restores a new one before its first batch."""

    def __init__(self, parts: Iterator[list[Any]], own: Any, replay: _Replay) -> None:
        self._parts = parts
        self._own = own
        self._replay = replay

    def __next__(self) -> list[Any]:
        return next(self._parts)

    def state_dict(self) -> Any:
        return self._own.state_dict()

    def load_state_dict(self, state: object) -> None:
        self._replay.loaded = read_random(), copy.deepcopy(state)
        self._own.load_state_dict(state)


class GlobalBatch:
    """The samples of all ranks in one step.

    Attributes:
        own: the indices that this rank has under torchrun.
        is_reproduced: False once `parts` has shown that a copy of the sampler does not reproduce them.
    """

    def __init__(self, own: list[Any], replay: _Replay, index: int) -> None:
        self.own = own
        self.is_reproduced = True
        self._replay = replay
        self._index = index

    @cached_property
    def parts(self) -> list[list[Any]] | None:
        """The indices of each rank; None if a rank has no such batch. Read the batches of an epoch in order."""
        parts = self._replay.parts_at(self._index)
        self.is_reproduced = self._replay.is_usable and (parts is None or self._is_own(parts[self._replay.rank]))
        return parts if self.is_reproduced else None

    def _is_own(self, part: list[Any]) -> bool:
        return repr(part) == repr(self.own)  # an index may be an array, which has no truth value


class _Replay:
    """One iteration of every rank's batch sampler, starting from the state of this rank's and of the generators.

    A copy may hold a permutation of the whole dataset. So the copies run one after the other, and only their batches
    are kept. They run side by side if they can share that permutation, or if the iteration has no known end.

    Attributes:
        loaded: the generators and the state with which the iterator was resumed.
    """

    def __init__(self, batches: Batches, dataset: object) -> None:
        self._holders = rank_holders(batches)
        self.rank = self._holders[0].rank
        self.is_usable = True
        self.loaded: tuple[States, object] | None = None
        self._shares = [type(each.sampler).__name__ for each in self._holders] == ["BatchSamplerShard"]
        self._dataset = dataset
        self._random_at_iter = read_random()
        self._random_at_draw = self._random_at_iter
        self._first_size = 0
        self._recorded: list[list[list[Any]]] | None = None
        self._num_recorded = 0
        self._running: list[tuple[Batches, Iterator[list[Any]]]] = []
        self._position = 0
        self._settings: list[dict[str, Any]] = []
        """The attributes of each rank holder after the latest batch."""
        self._changes: dict[int, list[dict[str, Any]]] = {}
        """By batch: those that the script has set before it, as with ``set_epoch`` inside an endless iteration."""
        try:
            self._start = copy_sampler(batches, dataset)
        except Exception:  # a script's sampler may hold anything; it is then not balanced
            self.is_usable = False

    def draw(self, iterator: Iterator[Iterable[Any]], index: int) -> list[Any]:
        """Return the next batch of the script's own iterator."""
        if not index:
            self._random_at_draw = read_random()
        changes = [
            _changed(vars(each.sampler), before) for each, before in zip(self._holders, self._settings, strict=False)
        ]
        if any(changes):
            self._changes[index] = changes
        own = list(next(iterator))
        self._first_size = self._first_size or len(own)
        self._settings = [dict(vars(each.sampler)) for each in self._holders]
        return own

    def parts_at(self, index: int) -> list[list[Any]] | None:
        if not self.is_usable:
            return None
        try:
            if self._recorded is None:
                self._recorded = self._record()
            if index < self._num_recorded:
                parts = [each[index] for each in self._recorded if index < len(each)]
            else:
                parts = self._run_to(index)
        except Exception:  # a copy may fail as another rank, for example on a file that only that rank has
            self.is_usable = False
            return None
        return parts if len(parts) == self._holders[0].world_size else None

    def _record(self) -> list[list[list[Any]]]:
        try:
            num_batches = len(self._start)  # type: ignore[arg-type]
        except (TypeError, NotImplementedError):
            return []
        num_samples = len(self._dataset) if isinstance(self._dataset, Sized) else 0
        if self._shares or num_batches * self._first_size * self._holders[0].world_size > _MAX_RECORDED * num_samples:
            return []
        self._num_recorded = num_batches
        with SharedRng(None):
            return [list(itertools.islice(self._begin(each), num_batches)) for each in self._copies()]

    def _run_to(self, index: int) -> list[list[Any]]:
        if not self._running:
            with SharedRng(None):
                self._running = [(each, self._begin(each)) for each in self._copies()]
        parts: list[list[Any] | None] = []
        while self._position <= index:
            if changes := self._changes.pop(self._position, None):
                for twin, _ in self._running:
                    for holder, changed in zip(rank_holders(twin), changes, strict=True):
                        vars(holder.sampler).update(changed)
            parts = [next(each, None) for _, each in self._running]
            self._position += 1
        return [part for part in parts if part is not None]

    def _copies(self) -> Iterator[Batches]:
        return copies_for_ranks(self._start, self._dataset, shares=self._shares)

    def _begin(self, twin: Batches) -> Iterator[list[Any]]:
        """Run a copy up to its first batch. Samplers shuffle until then, possibly with the global generators."""
        write_random(self._random_at_iter)
        iterator: Any = iter(twin)
        if self.loaded is not None:
            write_random(self.loaded[0])
            iterator.load_state_dict(copy.deepcopy(self.loaded[1]))
        write_random(self._random_at_draw)
        batches = map(list, iterator)
        return itertools.chain(list(itertools.islice(batches, 1)), batches)


def _changed(now: dict[str, Any], before: dict[str, Any]) -> dict[str, Any]:
    return {name: each for name, each in now.items() if isinstance(each, _SETTINGS) and each is not before.get(name)}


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
