"""Draws each epoch's order from a batch sampler: the same on all workers, and again after a peek or a resume."""

from __future__ import annotations

import contextlib
import copy
import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, cast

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

from hpcps.errors import DataError
from hpcps.protocol.batch_messages import STREAM_SAMPLES
from hpcps.torch.data.costs import SampleIndices
from hpcps.torch.data.orders import CHUNK_BATCHES, DrawnOrder, Order, Permutation
from hpcps.torch.device.devices import cpu_default_device
from hpcps.torch.device.rng import SharedRng
from hpcps.torch.state.stateful import is_generator

__all__ = ["EpochSampler", "OrderSource"]

_RANDOM = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)
"""Samplers whose only state is their ``generator``."""

_STATELESS = (list, tuple, range, np.ndarray, torch.Tensor, SequentialSampler)

_MAX_WHOLE_SAMPLES = 2**26
"""An epoch of up to this many samples (512 MiB of indices) is drawn at once."""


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
