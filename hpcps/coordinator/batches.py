"""The loaders of a job, their epochs, and the plans that split their batches. Sizes and groups are decided elsewhere.

A *pass* is one epoch of one loader. A *plan* splits its next batches, all with the same local batch sizes and groups.
Each plan begins at the sample where the previous one ends, and is never changed, so every sample counts once. Every
worker takes part in every batch, although it may reach it much later if groups do not wait for each other. All scripts
therefore count the same steps, and their schedules and step limits end together.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from hpcps.core.layout import Grouping
from hpcps.protocol.batch_messages import STREAM_SAMPLES, BatchAssignment, StepReport

__all__ = ["Loader", "Pass", "Plan"]

MAX_USED_SIZES = 64
"""Bounds the memory of a run that rebalances often; its shapes are cheap, so the record is not needed."""

Plan: TypeAlias = Mapping[int, BatchAssignment]
"""Each worker's part, by world rank."""


@dataclass(slots=True, eq=False)
class Pass:
    """One epoch of one loader."""

    num_samples: int
    offset: int = 0
    """Training batches of earlier passes."""
    cursor: int = 0
    """Samples in the plans so far."""
    num_made: int = 0
    """Batches in the plans so far."""
    due: int = 0
    """The next plan is made when a worker looks ahead to this batch."""
    step_s: float = math.inf
    """The time of a batch, by the latest report."""
    members: dict[int, StepReport] = field(default_factory=dict)
    """The workers that get the plans, with their latest reports."""
    ended: set[int] = field(default_factory=set)
    """Workers that have been told that no further plan follows."""
    started: set[int] = field(default_factory=set)
    """Workers that have finished a batch, and so cannot enter the pass again."""
    caught_up: set[int] = field(default_factory=set)
    """Workers that have finished the newest plan."""
    plans: list[Plan] = field(default_factory=list)
    """For workers that enter late; empty once all have started."""
    groupings: list[Grouping] = field(default_factory=list)
    """Those of the plans, without repetitions."""
    exits: dict[tuple[int, int], int] = field(default_factory=dict)
    """By generation and group: the fewest batches after which a member has left."""
    left_after: int = 0
    """The most batches after which a worker has left; 0: none has. The later batches may never be trained on."""

    @property
    def exhausted(self) -> bool:
        """True once every sample is in a plan."""
        return self.cursor >= self.num_samples

    def note(self, report: StepReport) -> None:
        """Record the position of a worker, and the length of the epoch if it knows that better."""
        rank = report.rank
        last = self.members.get(rank, report)
        if rank not in self.ended:
            self.members[rank] = report
        if report.done > last.done:  # batches without a step, as those that a script skips, predict no later ones
            elapsed_s = report.sent_s - last.sent_s
            self.step_s = elapsed_s / (report.done - last.done) if report.step and elapsed_s > 0 else math.inf
        if report.done:
            self.started.add(rank)
        if report.done >= self.num_made:
            self.caught_up.add(rank)
        if report.length and (report.length < STREAM_SAMPLES or not self.num_made):
            self.num_samples = report.length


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
    wanted_since: int | None = None
    """The global step since which sizes with new shapes have been wanted."""
    review_step: int | None = None
    """The global step at which they are considered again."""
    passes: dict[int, Pass] = field(default_factory=dict)
    """By epoch."""
    newest: dict[int, int] = field(default_factory=dict)
    """The newest epoch that each worker has entered."""
    opened: int = -1
    """The loader's next epoch at the start of the script's current epoch; -1: the script does not mark its epochs."""
    resume_at: tuple[int, int] = (0, 0)
    """The resume position: an epoch, and the number of its samples that an earlier attempt trained on."""
    num_repeated: int = 0
    """Loader epochs before the resume position that the script is about to start again."""

    def enter(self, rank: int, epoch: int, *, num_workers: int, offset: int) -> Pass | None:
        """Return the pass of an epoch; None if it has been dropped, because all workers have gone on to later ones."""
        if self.newest.get(rank, -1) >= epoch:
            return self.passes.get(epoch)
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

    def split(self, pass_: Pass, wanted: Sequence[int], *, least: int, caps: Sequence[int]) -> tuple[list[int], int]:
        """Return the local batch sizes of a pass's next batch, and how many batches may have them.

        Args:
            pass_: a pass with samples left.
            wanted: the sizes for a full batch. A final short batch is split in the same proportions.
            least: the minimum local batch size; if it is 2 or more, a tail too small for it joins the previous batch.
            caps: each worker's maximum size, 0: none. Such a tail goes to the workers that have room for it.
        """
        left = pass_.num_samples - pass_.cursor
        total = sum(wanted)
        if total > left or (least > 1 and 0 < left - total < least * len(wanted)):
            return _within(_split_tail(wanted, left, least=least), caps), 1
        self.last_sizes = tuple(wanted)
        if len(self.used_sizes) < MAX_USED_SIZES:
            self.used_sizes.add(self.last_sizes)
        return list(wanted), max(1, (left - max(total, least * len(wanted))) // total)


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
