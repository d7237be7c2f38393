"""Splits the batches of a DDP script's loaders by the agreed partition, and finds the batch that a forward pass is for.

A *partition* is the local batch size of every worker. It starts at a batch number that no worker has prefetched yet, so
all split each batch alike without communication. A loader keeps equal sizes until it is known to feed training.
"""

from __future__ import annotations

import bisect
import enum
import itertools
import threading
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol

import torch

from hpcps.ddp.balancing.reasons import Obstacle
from hpcps.ddp.checks.guards import SkipGuard
from hpcps.ddp.data.datasets import sample_length
from hpcps.ddp.data.kept_batches import KeptBatches, Reuse
from hpcps.ddp.data.lengths import LengthSplit
from hpcps.ddp.data.replay import GlobalBatch, RankEpoch
from hpcps.ddp.loss.inspection import node_counts
from hpcps.torch.data.sampler import scaled_part
from hpcps.torch.intercept.sites import script_site
from hpcps.torch.trace.padding_check import ObservedBatch

__all__ = ["Loaders", "Match", "Part", "LoaderPass", "Schedule", "ScriptLoader", "Status", "local_slice", "is_replay"]

_NUM_PASSES = 4
"""Recent passes among which a forward pass is matched."""
_ROOM_FOR_TWO = 4
"""From this equal batch size on every worker gets at least two samples: ``squeeze()`` drops a dimension of one."""
_EQUAL = 0.0
"""Stands for the size ratio of a batch that was not split."""
_NUM_PENDING = 4096
"""Unmatched batches that are kept per pass: more than any prefetch depth or accumulation window."""
_NUM_OBSERVED = 4
_NUM_NODE_COUNTS = 32
"""Enough for a few prefetched batches with several types of nodes."""


class Status(enum.Enum):
    """Whether a loader is balanced."""

    UNDECIDED = enum.auto()
    BALANCED = enum.auto()
    UNBALANCED = enum.auto()


class Drawn(Protocol):
    """What `GlobalBatch` tells of the samples of one step."""

    @property
    def parts(self) -> list[list[Any]] | None: ...
    @property
    def is_reproduced(self) -> bool: ...


def local_slice(partition: Sequence[int], worker: int, *, total: int, least: int) -> slice | None:
    """Return a worker's part of ``total`` samples in a partition's proportions; None if not all can get ``least``."""
    spare = [max(0, count - least) for count in partition]
    num_spare = total - least * len(partition)
    if num_spare < 0 or not any(spare):
        return None
    start = sum(spare[:worker])
    part = scaled_part(start, start + spare[worker], nominal=sum(spare), actual=num_spare)
    return slice(part.start + least * worker, part.stop + least * (worker + 1))


class ScriptLoader:
    """The `Splitter` of one of the script's loaders.

    Attributes:
        loaders: all of this worker.
        dataset: the loader's.
        child_context: how a child process that reads the dataset is started.
        collate: returns its ``collate_fn``; None if rows are sent after that has run.
        num_batches: batches per epoch; 0 if unknown.
        global_batch: samples of its first global batch, once the workers have compared their loaders; 0 before.
        partition: the local batch sizes for the passes that begin from now on; empty: equal.
        is_reproduced: all replays of its sampler have reproduced this worker's own batches.
        is_batch_first: the first dimension of the model's input has always been the local batch size.
        has_repeats: two forward passes have followed each other without a draw.
        num_delivered: batches that the script has received and no forward pass has taken; None if unknown.
        observed: its first training batches, until the workers have judged them (``padding.py``).
        is_uniform: all their samples have had the same number of input elements.
        by_length: the rules if its batches are split by length as well as speed.
        obstacle: a reason to keep equal batch sizes that this worker has found.
        node_counts: the node counts of its latest batches, if they are graphs.
        kept: its earlier batches.
        ends_unequally: the workers have different numbers of batches.
        site: the script's line that first read it.
    """

    is_stream = False

    def __init__(self, loaders: Loaders, dataset: Any, *, num_batches: int, child_context: Any = "fork") -> None:
        self.dataset = dataset
        self.child_context = child_context
        self.collate: Callable[[], Any] = lambda: None
        self.num_batches = num_batches
        self.status = Status.UNDECIDED
        self.global_batch = 0
        self.partition: tuple[int, ...] = ()
        self.is_reproduced = True
        self.is_batch_first = True
        self.has_repeats = False
        self.num_delivered: int | None = None
        self.observed: list[ObservedBatch] = []
        self.is_uniform = False
        self.obstacle: Obstacle | None = None
        self.by_length: LengthSplit | None = None
        self.node_counts: deque[int] = deque(maxlen=_NUM_NODE_COUNTS)
        self.kept = KeptBatches()
        self.ends_unequally = False
        self.site = script_site()
        self.loaders = loaders
        self._schedule = Schedule(-1, ())

    @property
    def is_uneven(self) -> bool:
        """Whether its partition gives other batches than torchrun's."""
        return len(set(self.partition)) > 1 or (bool(self.partition) and self.by_length is not None)

    def split(self, batches: Iterable[Any]) -> Iterator[list[int]]:
        epoch = iter(batches)
        parts = self.loaders.draw(self.begin_pass(), epoch)
        return epoch.keeping_state(parts) if isinstance(epoch, RankEpoch) else parts

    def note_delivery(self, batch: object) -> None:
        """Record that the script has received a batch, which DataLoader workers draw long before."""
        if torch.is_grad_enabled():
            self.num_delivered = (self.num_delivered or 0) + 1
            if (self.node_counts or self.status is Status.UNDECIDED) and (counts := node_counts(batch)):
                self.node_counts += counts
                self.is_batch_first = False

    def observe(self, inputs: object, batch: Match) -> ObservedBatch | None:
        """Record a training forward pass, and return the record if it is on one of the first batches."""
        if self.observed and not batch.is_new:
            self.observed[-1].add_forward(inputs)
        elif batch.indices and len(self.observed) < _NUM_OBSERVED:
            self.observed.append(ObservedBatch(inputs, batch.indices))
        else:
            return None
        return self.observed[-1] if self.observed[-1].indices is batch.indices else None

    def begin_pass(self) -> LoaderPass:
        """Return a new pass, which keeps equal sizes under ``torch.no_grad()``."""
        if not torch.is_grad_enabled():
            return LoaderPass(self, Schedule(-1, ()))
        self.num_delivered = self.num_delivered or None  # a wrapper of the sampler may hide this pass's deliveries
        if self._schedule.number != self.loaders.num_agreements:
            self._schedule = Schedule(self.loaders.num_agreements, self.partition)
        return LoaderPass(self, self._schedule)


class Schedule:
    """The partitions of the passes over a loader that began between the same two agreements.

    They share it because one worker may have an extra pass, for example to look at a batch.

    Attributes:
        number: the number of agreements before they began, which is the same on all workers.
        num_drawn: the most batches that one of them has drawn, including prefetched ones.
    """

    def __init__(self, number: int, partition: tuple[int, ...]) -> None:
        self.number = number
        self.num_drawn = 0
        self._starts = [0]
        self._partitions = [partition]

    def add(self, partition: tuple[int, ...], *, start: int) -> None:
        """Use a partition from batch ``start`` on."""
        if partition != self._partitions[-1]:
            self._starts.append(start)
            self._partitions.append(partition)

    def partition_of(self, index: int) -> tuple[int, ...]:
        """Return the partition of a batch that is being drawn."""
        self.num_drawn = max(self.num_drawn, index + 1)
        return self._partitions[bisect.bisect_right(self._starts, index) - 1]


class Part(NamedTuple):
    """This worker's part of a global batch; see `Match`."""

    indices: Sequence[Any]
    size_ratio: float = _EQUAL
    digest: int = 0
    total: int = 0
    """The size of the global batch, if that was split."""


class LoaderPass:
    """One iteration over a loader.

    Attributes:
        first: its first batch.
        order: a digest of its first global batch that was split unevenly; 0 before that.
        pending: the local sizes of the batches that no forward pass has been matched to.
        parts: the batches that no forward pass has been matched to.
        num_trained: its batches on which the workers have agreed.
        is_closed: the script has dropped it before its end.
        is_exhausted: it has no further batch for this worker.
        is_ending: it has none for some worker, and all workers know that.
    """

    def __init__(self, loader: ScriptLoader, schedule: Schedule) -> None:
        self.loader = loader
        self.schedule = schedule
        self.first: Drawn | None = None
        self.order = 0
        self.pending: deque[int] = deque(maxlen=_NUM_PENDING)
        self.parts: deque[Part] = deque(maxlen=_NUM_PENDING)
        self.num_trained = 0
        self.is_closed = False
        self.is_exhausted = False
        self.is_ending = False

    def use(self, partition: tuple[int, ...], *, start: int) -> None:
        """Use a partition from batch ``start`` on, and in the loader's later passes."""
        self.loader.partition = partition
        self.schedule.add(partition, start=start)


class Match(NamedTuple):
    """The batch of a forward pass.

    Args:
        source: the pass that drew it, if any.
        size: the local batch size.
        is_new: False for a further forward pass on the same batch.
        size_ratio: the size divided by the mean size of all workers.
        is_uneven: the batch was split by a partition. All workers agree on this, also one whose ratio is 1.
        indices: the dataset indices of its samples, if it is new and its pass is known.
        digest: a digest of its number, above 32 bits, and of the lengths in its global batch; 0 unless they were read.
        reuse: whether it has earlier samples.
        number: with `Reuse.AFTER_END`, the `Record.number` of the kept batch, if that is known.
        needs_sizes: the size ratio is a guess, or another worker may run a dummy batch, so no weight may be predicted.
    """

    source: LoaderPass | None
    size: int
    is_new: bool
    size_ratio: float = 1.0
    is_uneven: bool = False
    indices: Sequence[Any] = ()
    digest: int = 0
    reuse: Reuse = Reuse.NONE
    number: int = 0
    needs_sizes: bool = False


class Loaders:
    """The loaders of one worker.

    Attributes:
        worker: its index.
        lock: hold it from reading `Schedule.num_drawn` until the partition is scheduled; scripts may prefetch in a
            thread.
        skips: notices uneven batches that are never trained on.
        on_uneven: is told the size and the size ratio of each uneven batch that is drawn.
        min_batch_size: no worker gets fewer samples.
        num_agreements: the number of the workers' agreements so far (``balancer.py``).
        num_draws: batches that were read with gradients enabled.
    """

    def __init__(self, worker: int, *, min_batch_size: int) -> None:
        self.skips = SkipGuard()
        self.on_uneven: Callable[[int, float], None] = lambda size, size_ratio: None
        self.lock = threading.RLock()
        self.min_batch_size = max(1, min_batch_size)
        self.num_draws = self.num_agreements = self._matched_draws = 0
        self.worker = worker
        self._recent: deque[LoaderPass] = deque(maxlen=_NUM_PASSES)
        self._active: set[ScriptLoader] = set()
        self._last = Match(None, 0, False)

    def draw(self, source: LoaderPass, batches: Iterator[GlobalBatch]) -> Iterator[list[int]]:
        """Yield this worker's part of each batch of a pass."""
        try:
            for index, batch in enumerate(batches):
                with self.lock:
                    source.first = source.first or batch
                    source.is_ending = source.loader.ends_unequally and index >= source.loader.num_batches
                    part = self._part(source, batch, index)
                    if torch.is_grad_enabled():
                        self.note_part(source, part)
                yield list(part.indices)
        except GeneratorExit:
            source.is_closed = True
            raise
        source.is_exhausted = True
        source.is_ending = source.loader.ends_unequally

    def note_part(self, source: LoaderPass, part: Part) -> None:
        """Record a batch that has been drawn with gradients enabled."""
        self.num_draws += 1
        if part.size_ratio != _EQUAL:
            self.on_uneven(len(part.indices), part.size_ratio)
        self._active.add(source.loader)
        self.skips.note_draw(part.size_ratio or 1.0)
        source.pending.append(len(part.indices))
        source.parts.append(part)
        source.loader.kept.note_drawn(len(part.indices), part.size_ratio, total=part.total)
        if source in self._recent:
            self._recent.remove(source)
        self._recent.append(source)

    def least_size(self, global_batch: int, num_workers: int) -> int:
        """Return the smallest local batch size of a split."""
        return max(self.min_batch_size, 1 + (global_batch >= _ROOM_FOR_TWO * num_workers))

    @property
    def has_stopped_at_uneven(self) -> bool:
        """Whether the script has received its first uneven batch, and has run no model since."""
        source = self._last.source
        if source is None or self.skips.has_used_any:
            return False
        received = itertools.islice(source.parts, source.loader.num_delivered or 0)
        return any(part.size_ratio not in (_EQUAL, 1.0) for part in received)

    def take_active(self) -> set[ScriptLoader]:
        """Return the loaders that have been read with gradients enabled since the last call."""
        with self.lock:
            active = self._active
            self._active = set()
        return active

    def splits_active(self) -> bool:
        """Return whether a loader that `take_active` returns has an uneven partition."""
        return any(loader.is_uneven for loader in self.take_active())

    def match(self, leading: int | None, first: torch.Tensor | None = None) -> Match:
        """Find the batch of a training forward pass whose ``first`` input has this length.

        It is the oldest pending one of that size: the script may prefetch batches, and skip some.
        """
        with self.lock:
            source = self._source(leading)
            last = self._last
            if source is None:
                self._last = Match(None, leading or 1, True)
            else:
                self._last = self._take(source, leading, last, first)
                self._last = self._last._replace(needs_sizes=self._last.needs_sizes or source.is_ending)
            if self._last.size_ratio != _EQUAL:
                self._last = self._last._replace(is_uneven=source is not None)
            else:
                self._last = self._last._replace(size_ratio=1.0)
            self.skips.note_forward(self._last.size_ratio, num_prefetched=len(source.pending) if source else 0)
            self._matched_draws = self.num_draws
            return self._last

    def forget_passes(self) -> None:
        """Match no forward pass to the batches so far: they run as whole micro-batches, and on any worker."""
        with self.lock:
            self._recent.clear()
            self._last = Match(None, 0, False)

    def _source(self, leading: int | None) -> LoaderPass | None:
        """Return the pass that was read last, unless the script continues with what it prefetched from another."""
        newest = self._recent[-1] if self._recent else None
        last = self._last.source
        if newest is not None and newest.is_closed:  # a look at one batch, if another pass is under way
            others = (each for each in reversed(self._recent) if each.loader is self._recent[-1].loader)
            newest = next((each for each in others if each.pending and not each.is_closed), newest)
        if last is None or newest is None or newest is last:
            return newest or last
        if newest.loader is last.loader:  # the next epoch, or a look at one batch
            fits = leading in last.pending if last.loader.is_batch_first else bool(last.pending)
            return last if fits and not last.is_closed else newest
        if newest.loader not in self._active:
            return last
        return last if last.pending and (last.loader in self._active or leading in last.pending) else newest

    def _take(self, source: LoaderPass, leading: int | None, last: Match, first: torch.Tensor | None) -> Match:
        loader = source.loader
        is_undrawn = self.num_draws == self._matched_draws
        loader.has_repeats |= is_undrawn
        may_be_new = bool(source.pending) and loader.num_delivered != 0
        if loader.is_batch_first and may_be_new and leading in source.pending:
            while source.pending[0] != leading:
                self.skips.note_drop(self._pop(source).size_ratio or 1.0)
            return _first_pass(loader, self._pop(source), first)
        is_known_size = loader.is_batch_first and leading in loader.kept.size_ratios
        if not may_be_new or (loader.has_repeats and is_known_size):
            return _later_pass(source, leading if is_known_size else None, last, first)
        found = _first_pass(loader, self._pop(source), first)  # it is time-major, or has several views of each sample
        loader.is_batch_first = False
        return found

    def _pop(self, source: LoaderPass) -> Match:
        loader = source.loader
        if loader.num_delivered:
            loader.num_delivered -= 1
        part = source.parts.popleft()
        return Match(source, source.pending.popleft(), True, part.size_ratio, indices=part.indices, digest=part.digest)

    def _part(self, source: LoaderPass, batch: GlobalBatch, index: int) -> Part:
        loader = source.loader
        partition = source.schedule.partition_of(index)
        # accelerate drops the duplicates in an epoch's last batch by their place in a gather
        by_length = loader.by_length if partition and index != loader.num_batches - 1 else None
        if len(set(partition)) < 2 and by_length is None:
            return Part(batch.own)
        parts = batch.parts or []
        loader.is_reproduced &= batch.is_reproduced
        pooled = [each for part in parts for each in part]
        source.order = source.order or zlib.crc32(repr(pooled).encode())
        least = self.least_size(len(pooled), len(partition))
        own: list[Any] = []
        digest = 0
        if by_length is not None:
            lengths = [[sample_length(loader.dataset[each]) for each in part] for part in parts]
            digest = (1 + index % _NUM_PENDING) << 32 | zlib.crc32(repr(lengths).encode())
            if positions := by_length.decide(lengths, partition, least=least):
                own = [pooled[each] for each in positions[self.worker]]
        # A sampler that varies the number of samples may do so to fill the memory.
        if not own and len(set(partition)) > 1 and (loader.is_uniform or len(set(map(len, parts))) == 1):
            own = pooled[local_slice(partition, self.worker, total=len(pooled), least=least) or slice(0)]
        if not (own or (pooled and by_length is not None)):
            return Part(batch.own)
        own = own or batch.own  # it counts as split like its neighbors, from which `match` may not tell it apart
        return Part(own, len(own) * len(partition) / len(pooled), digest, len(pooled))


def is_replay(batch: Match, first: torch.Tensor | None) -> bool:
    """Return whether a further forward pass has samples from before a batch, which is the latest of its loader."""
    if batch.source is None or first is None:
        return False
    loader = batch.source.loader
    if loader.kept.is_earlier(first):
        return True
    loader.kept.has_further_passes |= not loader.kept.split_totals
    return loader.is_batch_first and not loader.kept.has_further_passes and not _follows_size(first, batch)


def _follows_size(first: torch.Tensor, batch: Match) -> bool:
    """Whether an input can be the batch itself: as several views, or along another dimension."""
    return len(first) % max(1, batch.size) == 0 or batch.size in first.shape


def _first_pass(loader: ScriptLoader, batch: Match, first: torch.Tensor | None) -> Match:
    """Record a new batch, to which the script may have appended earlier samples."""
    is_even = loader.status is Status.UNDECIDED
    loader.kept.note_trained(first, size=batch.size, size_ratio=batch.size_ratio, compares=is_even)
    if first is None or len(first) <= batch.size:
        return batch
    has_grown = loader.is_batch_first and not is_even and not _follows_size(first, batch)
    if has_grown or loader.kept.count_earlier_rows(first) >= len(first) - batch.size:
        return batch._replace(reuse=Reuse.REPLAY)
    return batch


def _later_pass(source: LoaderPass, size: int | None, last: Match, first: torch.Tensor | None) -> Match:
    """Return the batch of a pass that has taken no new one. ``size`` is its length if the loader has had that size."""
    kept = source.loader.kept
    found = Match(source, last.size, False, last.size_ratio if last.is_uneven else _EQUAL)
    if size is not None and (size != last.size or last.source is not source):
        found = Match(source, size, size != last.size, kept.size_ratios[size])
    record = kept.recall(first)
    is_after_end = source.is_exhausted and not source.pending
    if record is not None and (size == record.size or (is_after_end and not source.loader.is_batch_first)):
        found = Match(source, record.size, record.size != last.size, record.size_ratio)
    if is_after_end:
        needs_sizes = kept.is_ambiguous and not source.loader.is_stream  # a stream's sizes are known to no other worker
        return found._replace(reuse=Reuse.AFTER_END, number=record.number if record else 0, needs_sizes=needs_sizes)
    return found._replace(reuse=Reuse.REPLAY) if last.source is source and is_replay(last, first) else found
