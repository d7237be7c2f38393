"""The global batches of a loader. Every worker takes part in every batch; sizes and groups are decided elsewhere.

A pass is one epoch of one loader. The first worker to reach a batch creates it from the next samples of the epoch, with
the local batch sizes of that moment. The others get their parts of the same batch when they reach it, which may be much
later if groups do not wait for each other. All scripts therefore count the same steps, and their schedules and step
limits end together.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from hpcps.coordinator.costs import CostTerms
from hpcps.core.layout import Grouping
from hpcps.errors import version_error
from hpcps.protocol.batch_messages import Slice

__all__ = ["Batch", "Loader", "Part", "Pass"]

MAX_USED_SIZES = 64
"""Bounds the memory of a run that rebalances often; its shapes are cheap, so the record is not needed."""
_MAX_TEMPLATES = 6
"""A probe cycles through up to this many splits."""


@dataclass(slots=True, kw_only=True)
class Part:
    """One group's part of a batch.

    Args:
        starts: first sample of each member, including members without samples.
        counts: local batch size of each member.
        share_frac: the group's fraction of the batch's samples.
        terms: if samples have costs, what the members need to divide the group's samples among themselves.
    """

    starts: dict[int, int]
    counts: dict[int, int]
    share_frac: float
    terms: CostTerms | None = None
    num_samples: int = field(init=False)
    """Samples of all members."""

    def __post_init__(self) -> None:
        self.num_samples = sum(self.counts.values())


@dataclass(slots=True)
class Batch:
    """A global batch.

    Args:
        grouping: the groups that process it.
        start: its first sample.
        parts: one per group, in group order. Consecutive batches with the same split share this list.
        num_waiting: workers that have not finished it.
    """

    grouping: Grouping
    start: int
    parts: list[Part]
    num_waiting: int
    checkpoint_dir: str = ""
    """Directory to which a checkpoint is saved before this batch; empty: none."""
    ends: bool = False
    """The job ends after that checkpoint."""
    shift: int = 0
    """Added to the starts in ``parts``, which are those of the first batch with this split."""
    begun: set[int] = field(default_factory=set)
    """Indices of the groups in which a member has been assigned this batch."""
    size: int = 0
    """Samples of all groups."""

    def slice_of(self, rank: int) -> Slice:
        """A worker's samples."""
        group = self.grouping.group_of(rank)
        part = self.parts[group.index]
        shift = self.shift
        start = part.starts[rank] + shift
        group_start = part.starts[group.workers[0]] + shift
        return Slice(start, part.counts[rank], part.num_samples, group_start, self.start, part.share_frac, self.size)

    def part_of(self, rank: int) -> Part:
        """The part of a worker's group."""
        return self.parts[self.grouping.group_of(rank).index]


@dataclass(slots=True)
class Pass:
    """One epoch of one loader. Batches that all workers have finished are dropped."""

    num_samples: int
    offset: int = 0
    """Training batches created in earlier passes."""
    cursor: int = 0
    """Samples assigned so far."""
    batches: deque[Batch] = field(default_factory=deque)
    first: int = 0
    """Index of the first batch in ``batches``."""
    grouping: Grouping | None = None
    """The grouping of the newest batch."""
    assigned: dict[int, int] = field(default_factory=dict)
    """Batches assigned to each worker."""
    done: dict[int, int] = field(default_factory=dict)
    """Batches that each worker has finished."""
    requested: dict[int, int] = field(default_factory=dict)
    """Batches that each worker's script has requested."""
    ended: set[int] = field(default_factory=set)
    """Workers that have been notified of the end of the pass."""
    left: dict[int, int] = field(default_factory=dict)
    """Workers whose script left the pass early, with their batch count at that time. Their later parts are skipped."""
    first_left: dict[int, tuple[int, int]] = field(default_factory=dict)
    """By group index: the lowest such batch count, and the worker that has it."""
    leased: dict[int, int] = field(default_factory=dict)
    """For each worker that has held a lease, the index of the batch after its last lease."""

    @property
    def num_made(self) -> int:
        """Batches created so far."""
        return self.first + len(self.batches)

    @property
    def exhausted(self) -> bool:
        """True once every sample is assigned."""
        return self.cursor >= self.num_samples

    def grouping_at(self, index: int, newest: Grouping) -> Grouping:
        """The grouping of a batch, or ``newest`` if the batch does not exist yet."""
        return self.batches[index - self.first].grouping if index < self.num_made else newest

    def batch_at(self, index: int) -> Batch:
        """A batch that has been created, and that some worker has not finished."""
        return self.batches[index - self.first]

    def assign(self, rank: int, index: int) -> Batch:
        """Assign a batch to a worker that has reached it.

        Raises:
            ProtocolError: it is not the worker's next batch.
        """
        due = self.assigned.get(rank, 0)
        if index != due:
            raise version_error(f"cannot give rank {rank} batch {index}: it is out of turn, need {due}", rank=rank)
        self.assigned[rank] = index + 1
        return self.batch_at(index)

    def finish(self, rank: int, done: int) -> None:
        """Record that a worker has finished ``done`` batches, and drop the batches that all workers have finished."""
        for index in range(self.done.get(rank, 0), min(done, self.num_made)):
            self.batches[index - self.first].num_waiting -= 1
            self.done[rank] = index + 1
        while self.batches and self.batches[0].num_waiting <= 0:
            self.batches.popleft()
            self.first += 1

    def leave(self, rank: int, after: int) -> None:
        """Record that a worker takes no more batches."""
        self.finish(rank, self.num_made)
        self.left[rank] = after


@dataclass(slots=True)
class Loader:
    """The state of one loader, shared by all workers."""

    num_samples: int
    global_batch: int
    trains: bool
    costs: str = ""
    """Digest of the samples' costs or features; empty: all samples cost the same."""
    samples: str = ""
    """Digest of the samples; empty: not computed."""
    is_even: bool = False
    """The script splits its batches itself, so they cannot be balanced."""
    is_script: bool = False
    """It belongs to a DDP script; see `LoaderOpen`."""
    early_sizes: tuple[int, ...] = ()
    """The sizes during the warm-up; empty while they are equal."""
    batch_sizes: tuple[int, ...] = ()
    """Each worker's local batch size for a full global batch; empty until the speeds are known."""
    used_sizes: set[tuple[int, ...]] = field(default_factory=set)
    """The splits of the full global batches so far, up to `MAX_USED_SIZES` of them."""
    last_sizes: tuple[int, ...] = ()
    """The split of the latest one."""
    templates: dict[tuple[int, ...], Batch] = field(default_factory=dict)
    """By split, a recent full batch whose parts later ones share."""
    wanted_since: int | None = None
    """The global step since which sizes with new shapes have been wanted."""
    review_step: int | None = None
    """The global step at which they are considered again."""
    passes: dict[int, Pass] = field(default_factory=dict)
    """By epoch."""
    newest: dict[int, int] = field(default_factory=dict)
    """The newest epoch that each worker has requested."""
    opened: int = -1
    """The loader's next epoch at the start of the script's current epoch; -1: the script does not mark its epochs."""
    resume_at: tuple[int, int] = (0, 0)
    """The resume position: an epoch, and the number of its samples that an earlier attempt trained on."""
    num_repeated: int = 0
    """Loader epochs before the resume position that the script is about to start again."""

    def enter(self, rank: int, epoch: int, *, num_workers: int, offset: int) -> Pass:
        """Return the pass of an epoch that a worker requests, and drop the passes that all workers have finished."""
        if self.newest.get(rank, -1) >= epoch:
            return self.pass_of(epoch)
        self.newest.pop(rank, None)
        self.newest[rank] = epoch  # the workers that are behind come first, which ends the search below at once
        for old in [old for old, pass_ in self.passes.items() if len(pass_.ended) == num_workers]:
            if all(newest > old for newest in self.newest.values()):
                del self.passes[old]
        cursor = self.resume_at[1] if epoch == self.resume_at[0] else 0
        return self.passes.setdefault(epoch, Pass(self.num_samples, offset, cursor))

    @property
    def next_epoch(self) -> int:
        """The epoch that begins next."""
        return max(max(self.newest.values(), default=-1) + 1, self.resume_at[0])

    def open(self) -> None:
        """Record the start of an epoch of the script, which may span several epochs of the loader."""
        self.opened = self.next_epoch - self.num_repeated
        self.num_repeated = 0

    def epochs_to_repeat(self, epoch: int) -> int:
        """Training epochs of the loader before ``epoch`` that the script would repeat if it restarted its own epoch."""
        return epoch - self.opened if self.trains and self.opened >= 0 else 0

    def undo_peek(self, rank: int, epoch: int) -> int:
        """Undo a worker's peek at the first batches of an epoch. They are kept for it if another worker has any.

        Returns: the number of discarded batches, which must be created again.
        """
        pass_ = self.passes[epoch]
        pass_.assigned.pop(rank, None)
        pass_.ended.discard(rank)
        self.newest[rank] = epoch - 1
        if pass_.assigned:
            return 0
        del self.passes[epoch]
        return pass_.num_made

    def pass_of(self, epoch: int) -> Pass:
        """The pass of a requested epoch. A dropped one is empty, so a prefetching worker learns of its end."""
        return self.passes.get(epoch) or Pass(0)

    def make(
        self, pass_: Pass, grouping: Grouping, wanted: Mapping[int, int], *, least: int, caps: Sequence[int] = ()
    ) -> Batch:
        """Create the next batch of a pass. A final short batch is split in the same proportions as a full one.

        Args:
            pass_: a pass with samples left.
            grouping: the groups.
            wanted: each worker's local batch size for a full batch.
            least: the minimum local batch size; if it is 2 or more, a tail too small for it joins the previous batch.
            caps: each worker's maximum size, 0: none. Such a tail goes to the workers that have room for it.
        """
        left = pass_.num_samples - pass_.cursor
        sizes = list(wanted.values())
        total = sum(wanted.values())
        start = pass_.cursor
        is_tail = total > left or (least > 1 and 0 < left - total < least * len(wanted))
        if is_tail:
            sizes = _within(_split_tail(sizes, left, least=least), caps)
        elif tuple(sizes) != self.last_sizes:
            self.last_sizes = tuple(sizes)
            if len(self.used_sizes) < MAX_USED_SIZES:
                self.used_sizes.add(self.last_sizes)
        num_waiting = len(wanted) - len(pass_.left)
        template = self.templates.get(self.last_sizes)
        if template is not None and template.grouping is grouping and not (is_tail or self.costs):
            batch = Batch(grouping, start, template.parts, num_waiting, shift=start - template.start)
        else:
            parts = _cut(grouping, dict(zip(wanted, sizes, strict=True)), start=start)
            batch = Batch(grouping, start, parts, num_waiting)
            if not is_tail:
                self.templates[self.last_sizes] = batch
            if len(self.templates) > _MAX_TEMPLATES:
                del self.templates[next(iter(self.templates))]
        batch.size = sum(sizes)
        pass_.cursor += batch.size
        pass_.batches.append(batch)
        pass_.grouping = grouping
        return batch


def _cut(grouping: Grouping, counts: Mapping[int, int], *, start: int) -> list[Part]:
    """Lay out the groups' parts from sample ``start`` on."""
    parts = []
    total = sum(counts.values())
    for group in grouping.groups:
        starts = {}
        own = {}
        for rank in group.workers:
            starts[rank], own[rank] = start, counts[rank]
            start += counts[rank]
        parts.append(Part(starts=starts, counts=own, share_frac=sum(own.values()) / total))
    return parts


def _split_tail(wanted: Sequence[int], total: int, *, least: int) -> list[int]:
    """Split ``total`` in the proportions of ``wanted``; every worker gets ``least`` if there are enough samples."""
    floor = least if total >= least * len(wanted) else 0
    spare = [max(0, count - floor) for count in wanted]
    if sum(spare) == 0:
        spare = [1] * len(wanted)
    return [floor + extra for extra in _apportion(spare, total - floor * len(wanted))]


def _within(sizes: list[int], caps: Sequence[int]) -> list[int]:
    """Move the samples beyond a cap to the workers with the most room, as far as there is any."""
    total = sum(sizes)
    high = [cap or total for cap in caps]
    rooms = [(size - most, index) for index, (size, most) in enumerate(zip(sizes, high, strict=False)) if size < most]
    heapq.heapify(rooms)
    for index, most in enumerate(high):
        while sizes[index] > most and rooms and rooms[0][0] < 0:
            room, roomiest = rooms[0]
            heapq.heapreplace(rooms, (room + 1, roomiest))
            sizes[index] -= 1
            sizes[roomiest] += 1
    return sizes


def _apportion(wanted: Sequence[int], total: int) -> list[int]:
    """Split ``total`` in the proportions of ``wanted`` by the largest remainder method; ties go to the first."""
    wanted_total = sum(wanted)
    exact = [n * total / wanted_total for n in wanted]
    counts = [int(x) for x in exact]
    order = sorted(range(len(wanted)), key=lambda i: (counts[i] - exact[i], i))
    for i in order[: total - sum(counts)]:
        counts[i] += 1
    return counts
