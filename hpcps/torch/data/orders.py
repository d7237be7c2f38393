"""The order of samples in one epoch: maps the positions that the coordinator assigns to sample indices.

The coordinator assigns batches of one size. If the sizes of the script's batches vary, each takes the positions of one
nominal batch, and the workers scale their parts to it.
"""

from __future__ import annotations

import contextlib
import copy
import hashlib
import itertools
import operator
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, TypeAlias, cast

import msgspec
import numpy as np
import torch
from torch.utils.data import (
    BatchSampler,
    Dataset,
    RandomSampler,
    Sampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from hpcps.engine.device.devices import cpu_default_device
from hpcps.engine.device.rng import SharedRng
from hpcps.engine.state.stateful import is_generator
from hpcps.errors import DataError
from hpcps.protocol.batch_messages import STREAM_SAMPLES, BatchAssignment
from hpcps.protocol.order_messages import SAME_ORDER
from hpcps.torch.data.costs import SampleIndices

__all__ = ["DrawnOrder", "EpochSampler", "NUM_FILLERS", "Order", "OrderSource"]

NUM_FILLERS = 2
"""Samples of weight 0 for a worker without any; BatchNorm needs two."""

CHUNK_BATCHES = 1024
"""Batches that are drawn at a time from a sampler without a length, which may be infinite."""

_RANDOM = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)
"""Samplers whose only state is their ``generator``."""

_STATELESS = (list, tuple, range, np.ndarray, torch.Tensor, SequentialSampler)

_MAX_WHOLE_SAMPLES = 2**26
"""An epoch of up to this many samples (512 MiB of indices) is drawn at once."""


class Permutation:
    """An order that every worker computes from the job's seed.

    Args:
        indices: all samples.
        num_used: how many of them the epoch uses.
    """

    def __init__(self, indices: SampleIndices, num_used: int) -> None:
        self._indices = indices
        self._num_used = num_used

    @property
    def digest(self) -> str:
        """A hash of the first samples."""
        return hashlib.sha256(self._indices[:CHUNK_BATCHES].tobytes()).hexdigest()[:16]

    def locate(self, assignment: BatchAssignment, *, min_size: int) -> tuple[BatchAssignment, SampleIndices]:
        """Return the assignment with its actual sizes, and the samples of the worker's group."""
        return assignment, self._indices[assignment.group_start : assignment.group_start + assignment.group_count]

    def fillers(self, assignment: BatchAssignment) -> SampleIndices:
        """Return samples for a worker that has none in a training batch."""
        first = min(assignment.start, max(0, self._num_used - NUM_FILLERS))
        return self._indices[first : first + NUM_FILLERS]


class DrawnOrder:
    """An order that the script's sampler draws, a chunk of batches at a time.

    Args:
        batches: the global batches.
        size: the nominal size of a batch.
        varies: False if all batches but the last have that size.
        first_chunk: batches to draw at once.
        drawing: returns the context in which the sampler runs.

    Attributes:
        length: positions in the epoch; ``STREAM_SAMPLES`` until the sampler has ended.
        num_samples: samples drawn so far.
        digest: that of the first chunk.
        digests: the first batch and the digest of each chunk, until the caller removes them.
    """

    def __init__(
        self,
        batches: Iterable[Sequence[int]],
        size: int,
        *,
        varies: bool,
        first_chunk: int,
        drawing: Callable[[], AbstractContextManager[object]],
    ) -> None:
        self.length = STREAM_SAMPLES
        self.num_samples = 0
        self.digests: list[tuple[int, str]] = []
        self._size = size
        self._varies = varies
        self._drawing = drawing
        self._batches: dict[int, SampleIndices] = {}
        self._num_drawn = 0
        with drawing():
            self._source: Iterator[Sequence[int]] = iter(batches)
        self._draw(first_chunk)
        self.digest = self.digests[0][1]
        if not self._batches:
            raise DataError(
                f"cannot begin an epoch: the {type(batches).__name__} yields no batch, need at least one; pass a"
                " sampler that restarts at each __iter__, with at least one global batch of samples if drop_last is set"
            )

    @property
    def max_size(self) -> int:
        """The size of the largest batch at hand."""
        return max(map(len, self._batches.values()))

    def draw_ahead(self, position: int, num_batches: int) -> None:
        """Draw until ``num_batches`` batches after a position are known, and drop those that are far behind it."""
        current = position // self._size
        while self.length == STREAM_SAMPLES and self._num_drawn <= current + num_batches:
            self._batches = {at: batch for at, batch in self._batches.items() if at >= current - CHUNK_BATCHES}
            self._draw(CHUNK_BATCHES)

    def locate(self, assignment: BatchAssignment, *, min_size: int) -> tuple[BatchAssignment, SampleIndices]:
        """As `Permutation.locate`."""
        start = assignment.group_start
        stop = assignment.group_start + assignment.group_count
        if stop > self.length or assignment.batch_start >= self.length:
            raise DataError(
                f"cannot split the batches of loader {assignment.loader}: in epoch {assignment.epoch + 1} this worker's"
                f" sampler ends after {self._num_drawn} batches while another one continues, need the same indices;"
                f" {SAME_ORDER}"
            )
        if self._varies:
            return self._scale(assignment, min_size)
        first = assignment.batch_start // self._size
        spanned = np.concatenate([self._batches[at] for at in range(first, max(first, (stop - 1) // self._size) + 1)])
        return assignment, spanned[start - first * self._size : stop - first * self._size]

    def fillers(self, assignment: BatchAssignment) -> SampleIndices:
        """As `Permutation.fillers`."""
        return np.resize(self._batches[assignment.batch_start // self._size][:NUM_FILLERS], NUM_FILLERS)

    def _scale(self, assignment: BatchAssignment, min_size: int) -> tuple[BatchAssignment, SampleIndices]:
        """Scale the parts in units of ``min_size`` samples, so that a worker has at least that many or none."""
        index, offset = divmod(assignment.batch_start, self._size)
        if offset:
            raise DataError(
                f"cannot resume in the middle of an epoch of loader {assignment.loader}: its global batch of"
                f" {self._size} differs from the saved one; use the same batch_sampler and global_batch"
            )
        batch = self._batches[index]
        if len(batch) == self._size:
            start = assignment.group_start - assignment.batch_start
            return assignment, batch[start : start + assignment.group_count]
        unit = max(1, min_size)
        num_units = max(1, len(batch) // unit)

        def scale(position: int, count: int) -> tuple[int, int]:
            start = position - assignment.batch_start
            units = (each * num_units // self._size for each in (start, start + count))  # adjacent parts stay adjacent
            first, end = (len(batch) if each == num_units else each * unit for each in units)
            return first, end - first

        start, count = scale(assignment.start, assignment.count)
        group_start, group_count = scale(assignment.group_start, assignment.group_count)
        scaled = msgspec.structs.replace(
            assignment,
            start=assignment.batch_start + start,
            count=count,
            group_start=assignment.batch_start + group_start,
            group_count=group_count,
            batch_count=len(batch),
            batch_frac=group_count / len(batch),
        )
        return scaled, batch[group_start : group_start + group_count]

    def _draw(self, num_batches: int) -> None:
        with self._drawing():
            chunk = [_to_indices(batch) for batch in itertools.islice(self._source, num_batches)]
        digest = hashlib.sha256(np.array([len(batch) for batch in chunk], np.int64).tobytes())
        for batch in chunk:
            digest.update(batch.tobytes())
        self.digests.append((self._num_drawn, digest.hexdigest()[:16]))
        self._batches.update(enumerate(chunk, self._num_drawn))
        self._num_drawn += len(chunk)
        self.num_samples += sum(map(len, chunk))
        if len(chunk) < num_batches:
            self.length = self._num_drawn * self._size if self._varies else self.num_samples


Order: TypeAlias = Permutation | DrawnOrder
"""One epoch's samples, the same on every worker."""


def _to_indices(batch: Sequence[int]) -> SampleIndices:
    try:
        indices = np.fromiter(map(operator.index, batch), np.int64)
    except TypeError as error:
        raise DataError(
            f"cannot split the batch {batch!r:.60}: need a sequence of integer indices; a sampler yields integers, and"
            " a batch_sampler yields lists of them"
        ) from error
    if not indices.size:
        raise DataError("cannot split an empty global batch: need at least one index; skip it in the batch sampler")
    return indices


# Draws each epoch's order from a batch sampler: the same on all workers, and again after a peek or a resume.


class EpochSampler(Sampler[int]):
    """The default ``sampler`` of a ``DistributedLoader``. It yields the order of the loader's latest epoch."""

    def __init__(self, num_samples: int, *, shuffle: bool) -> None:
        self.num_samples = num_samples
        self.shuffle = shuffle
        self.seeds = np.random.SeedSequence(0)

    def __len__(self) -> int:
        return self.num_samples

    def __iter__(self) -> Iterator[int]:
        return iter(self.permutation().tolist())

    def set_epoch(self, epoch: int) -> None:
        """Do nothing: the loader counts its epochs. Scripts written for a ``DistributedSampler`` call this."""

    def permutation(self) -> SampleIndices:
        """Return the order as an array."""
        if not self.shuffle:
            return np.arange(self.num_samples)
        return np.random.Generator(np.random.PCG64(self.seeds)).permutation(self.num_samples)


class OrderSource:
    """The orders of all epochs of one loader.

    Args:
        batches: yields an epoch's global batches.
        size: the nominal size of a batch; None: that of a ``BatchSampler``, else of the largest batch.
        min_size: a lower bound on the nominal size, if the sizes may vary.
        entropy: the job's seed and the loader's index.
        seed: the seed of the script's ``generator``, if it passed one. It does not change the default order.
        reshuffles: the default order changes with the epoch.
        is_restored: tells whether a resumed job restores the state of a sampler or generator.

    Attributes:
        size: the nominal size of a batch.
        varies: False for a ``BatchSampler``, all of whose batches but the last have that size.
        length: positions in an epoch, as far as known now; ``STREAM_SAMPLES``: unknown.
    """

    def __init__(
        self,
        batches: Iterable[Sequence[int]],
        size: int | None,
        *,
        min_size: int,
        entropy: tuple[int, int],
        seed: int | None,
        reshuffles: bool,
        is_restored: Callable[[object], bool] = lambda source: False,
    ) -> None:
        _refuse_replicas(batches)
        self._batches: Any = batches
        self._entropy = entropy
        self._seed = seed
        self._reshuffles = reshuffles
        self._is_restored = is_restored
        self._latest: tuple[int, DrawnOrder | None] = -1, None
        self.varies = type(batches) is not BatchSampler
        if self.varies:
            self.size: int = max(min_size, self._largest_batch() if size is None else size)
        else:
            self.size = cast(BatchSampler, batches).batch_size
            if size not in (None, self.size):
                raise DataError(
                    f"cannot use a global batch of {size}: the BatchSampler's batch_size is {self.size}, need the same;"
                    " leave out global_batch"
                )
        self.length = self._measure()
        if isinstance(self._sampler, EpochSampler):
            self._sampler.seeds = self.seeds(0)

    @property
    def _sampler(self) -> Any:
        """The object that decides the order."""
        return self._batches if self.varies else self._batches.sampler

    def seeds(self, epoch: int) -> np.random.SeedSequence:
        """Return the seeds of an epoch's default order."""
        return np.random.SeedSequence((*self._entropy, epoch))

    def script_seeds(self, epoch: int) -> np.random.SeedSequence:
        """Return the seeds of an epoch's sampler and DataLoader workers, which the script's ``generator`` changes."""
        if self._seed is None:
            return self.seeds(epoch)
        return np.random.SeedSequence((*self._entropy, epoch), spawn_key=(self._seed,))

    def order(self, epoch: int) -> Order:
        """Return the order of an epoch. Epochs do not decrease, but may repeat or be skipped."""
        sampler = self._sampler
        if isinstance(sampler, EpochSampler):
            sampler.seeds = self.seeds(epoch if self._reshuffles else 0)
            return Permutation(sampler.permutation(), self.length)
        latest, order = self._latest
        if _is_repeatable(sampler):
            latest = epoch - 1
        elif any(map(self._is_restored, self._sources())):
            latest = max(latest, epoch - 1)
        for number in range(latest + 1, epoch + 1):  # after a resume, this replays the epochs of earlier attempts
            order = self._draw(self._batches, number, self.size)
        assert order is not None
        self._latest = epoch, order
        return order

    def digest_subset(self) -> str:
        """Hash the indices that a ``SubsetRandomSampler`` selects; empty for other samplers."""
        if type(self._sampler) is not SubsetRandomSampler:
            return ""
        indices = torch.as_tensor(self._sampler.indices, device="cpu").long()
        return hashlib.sha256(indices.sort().values.numpy().tobytes()).hexdigest()[:16]

    def _sources(self) -> list[object]:
        """Return the samplers, and the generators that they hold."""
        samplers = [self._batches, getattr(self._batches, "sampler", self._batches)]
        held = (each for sampler in samplers for each in getattr(sampler, "__dict__", {}).values())
        return [*samplers, *filter(is_generator, held)]

    def _draw(self, batches: Any, epoch: int, size: int) -> DrawnOrder:
        seed = int(self.script_seeds(epoch).spawn(1)[0].generate_state(1)[0])
        rng: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
        if _is_unseeded(self._sampler):
            sampler = copy.copy(self._sampler)
            sampler.generator = torch.Generator().manual_seed(seed)
            batches = sampler if self.varies else BatchSampler(sampler, size, batches.drop_last)
        elif type(self._sampler) not in (*_STATELESS, *_RANDOM):
            rng = SharedRng(seed)

        @contextlib.contextmanager
        def drawing() -> Iterator[None]:
            with rng, cpu_default_device():
                yield

        with drawing():
            num_batches = _length_of(batches)
        is_whole = num_batches is not None and num_batches * size <= _MAX_WHOLE_SAMPLES
        first_chunk = max(CHUNK_BATCHES, (num_batches or 0) + 1 if is_whole else 0)
        return DrawnOrder(batches, size, varies=self.varies, first_chunk=first_chunk, drawing=drawing)

    def _largest_batch(self) -> int:
        """Draw an epoch from a copy of the batch sampler, whose own state must not advance."""
        batches = self._batches
        if type(batches) not in _STATELESS:
            owners = (batches, getattr(batches, "sampler", None))
            values = [value for owner in owners for value in getattr(owner, "__dict__", {}).values()]
            shared = {id(value): value for value in values if isinstance(value, (Dataset, torch.Tensor))}
            try:
                batches = copy.deepcopy(batches, shared)
            except Exception as error:
                raise DataError(
                    f"cannot find the batch size of a {type(batches).__name__}: it cannot be copied ({error}); pass"
                    " global_batch, the size of its largest batch"
                ) from error
        return self._draw(batches, 0, 1).max_size

    def _measure(self) -> int:
        sampler = self._sampler
        is_plain = type(sampler) in (*_STATELESS, *_RANDOM, EpochSampler)
        with contextlib.nullcontext() if is_plain else SharedRng(int(self.script_seeds(0).generate_state(1)[0])):
            length = _length_of(sampler)
        if length is None:
            return STREAM_SAMPLES
        if self.varies:
            return min(length * self.size, STREAM_SAMPLES)
        if self._batches.drop_last and length < self.size:
            raise DataError(
                f"cannot distribute {length} samples in global batches of {self.size} with drop_last: none is left;"
                " use a smaller batch"
            )
        return min(length - (length % self.size if self._batches.drop_last else 0), STREAM_SAMPLES)


def _length_of(sampler: Any) -> int | None:
    try:
        return len(sampler)
    except (TypeError, NotImplementedError):
        return None


def _is_unseeded(sampler: Any) -> bool:
    return type(sampler) in _RANDOM and sampler.generator is None


def _is_repeatable(sampler: Any) -> bool:
    """Whether an epoch's order is independent of earlier iterations, so that it can be drawn again."""
    has_epoch = any(hasattr(each, "set_epoch") for each in (sampler, getattr(sampler, "sampler", None)))
    return has_epoch or type(sampler) in _STATELESS or _is_unseeded(sampler)


def _refuse_replicas(batches: Any) -> None:
    for sampler in (batches, getattr(batches, "sampler", None)):
        num_replicas = getattr(sampler, "num_replicas", 1)
        if isinstance(num_replicas, int) and num_replicas > 1:
            raise DataError(
                f"cannot split the samples of a {type(sampler).__name__}: it has {num_replicas} replicas, need one that"
                " yields the samples of all workers; leave it out, or create it with num_replicas=1, rank=0"
            )
