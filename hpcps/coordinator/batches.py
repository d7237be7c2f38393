"""Global batches of a loader: every worker has a part in each one, whoever is fast. Decides no share and no grouping.

A pass is one epoch of one loader. The first worker that comes to a batch makes it: the next samples of the epoch,
shared out as the shares are at that moment. All others get their parts of the same one when they come there, which may
be much later where groups do not wait for each other. So all scripts count the same steps: schedules and limits end
together.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from hpcps.coordinator.costs import CostTerms
from hpcps.core.plan import Grouping
from hpcps.errors import ProtocolError

__all__ = ["Batch", "Loader", "Part", "Pass"]


@dataclass(slots=True, kw_only=True)
class Part:
    """One group's part of a batch.

    Args:
        starts: first sample of each member; one without samples has a place too.
        counts: samples of each member.
        share_frac: the group's part of a full global batch.
        terms: where samples have costs, by what the members find their own among the group's.
    """

    starts: dict[int, int]
    counts: dict[int, int]
    share_frac: float
    terms: CostTerms | None = None

    @property
    def num_samples(self) -> int:
        """Samples of all members."""
        return sum(self.counts.values())


@dataclass(slots=True)
class Batch:
    """A global batch.

    Args:
        grouping: the groups that step through it.
        start: its first sample.
        parts: theirs, in order of the groups.
        num_waiting: workers that are not through with it.
    """

    grouping: Grouping
    start: int
    parts: list[Part]
    num_waiting: int
    save: str = ""
    """Folder that all is saved to before it."""
    ends: bool = False
    """And then the job ends."""

    def part_of(self, rank: int) -> Part:
        """The part of a worker's group."""
        return self.parts[self.grouping.group_of(rank).index]


@dataclass(slots=True)
class Pass:
    """One epoch of one loader; batches that all workers have are forgotten."""

    num_samples: int
    offset: int = 0
    """Batches to train on that were made in passes before it."""
    cursor: int = 0
    """Samples handed out."""
    batches: deque[Batch] = field(default_factory=deque)
    first: int = 0
    """Number of the first of them."""
    grouping: Grouping | None = None
    """That of the newest batch."""
    given: dict[int, int] = field(default_factory=dict)
    """Batches that each worker got."""
    done: dict[int, int] = field(default_factory=dict)
    """Batches that each worker is through with."""
    wanted: dict[int, int] = field(default_factory=dict)
    """Batches that each worker's script has asked for."""
    over: set[int] = field(default_factory=set)
    """Workers that know its end."""
    left: dict[int, int] = field(default_factory=dict)
    """Workers whose script left the pass before its end, and the batches that it had by then; their later parts are
    left out."""

    @property
    def num_made(self) -> int:
        """Batches so far."""
        return self.first + len(self.batches)

    @property
    def exhausted(self) -> bool:
        """True once every sample is handed out."""
        return self.cursor >= self.num_samples

    def grouping_at(self, index: int, newest: Grouping) -> Grouping:
        """The groups that step through a batch; the newest if it is yet to be made."""
        return self.batches[index - self.first].grouping if index < self.num_made else newest

    def give(self, rank: int, index: int) -> Batch:
        """A batch for a worker that comes to it.

        Raises:
            ProtocolError: it is not its next one.
        """
        due = self.given.get(rank, 0)
        if index != due:
            raise ProtocolError(
                f"cannot give rank {rank} batch {index}: it is out of turn, need {due}; run the same hpcps on every"
                " rank",
                rank=rank,
            )
        self.given[rank] = index + 1
        return self.batches[index - self.first]

    def come(self, rank: int, done: int) -> None:
        """A worker is through with so many batches: what all are through with is forgotten."""
        for index in range(self.done.get(rank, 0), min(done, self.num_made)):
            self.batches[index - self.first].num_waiting -= 1
            self.done[rank] = index + 1
        while self.batches and self.batches[0].num_waiting <= 0:
            self.batches.popleft()
            self.first += 1

    def leave(self, rank: int, after: int) -> None:
        """A worker takes no further batch."""
        self.come(rank, self.num_made)
        self.left[rank] = after


@dataclass(slots=True)
class Loader:
    """One loader of all workers."""

    num_samples: int
    global_batch: int
    trains: bool
    costs: str = ""
    """Digest of the samples' costs or features; empty: all cost the same."""
    samples: str = ""
    """Digest of the samples; empty: nobody looked."""
    shares: tuple[int, ...] = ()
    """Each worker's part of a full batch; empty until the speeds are known."""
    passes: dict[int, Pass] = field(default_factory=dict)
    """By epoch."""
    newest: dict[int, int] = field(default_factory=dict)
    """Newest epoch that each worker asked for."""
    opened: int = -1
    """Its epoch that was the next one when the script began its own; -1: the script does not say."""
    begin: tuple[int, int] = (0, 0)
    """Where the job goes on in it: an epoch, and the samples of it that an earlier life of the job trained on."""
    num_again: int = 0
    """Epochs before that one that the script is about to begin again."""

    def enter(self, rank: int, epoch: int, *, num_workers: int, offset: int) -> Pass:
        """A worker asks for an epoch; those that are over for all are forgotten."""
        if self.newest.get(rank, -1) >= epoch:
            return self.pass_of(epoch)
        self.newest[rank] = epoch
        oldest = min(self.newest.values()) if len(self.newest) == num_workers else 0
        for old in [old for old, pass_ in self.passes.items() if old < oldest and len(pass_.over) == num_workers]:
            del self.passes[old]
        cursor = self.begin[1] if epoch == self.begin[0] else 0
        return self.passes.setdefault(epoch, Pass(self.num_samples, offset, cursor))

    @property
    def next_epoch(self) -> int:
        """The epoch that begins next."""
        return max(self.newest.values(), default=self.begin[0] - 1) + 1

    def open(self) -> None:
        """The script begins an epoch of its own."""
        self.opened, self.num_again = self.next_epoch - self.num_again, 0

    def num_over(self, epoch: int) -> int:
        """Epochs to train on before this one that the script would begin again, if it began its own anew."""
        return epoch - self.opened if self.trains and self.opened >= 0 else 0

    def take_back(self, rank: int, epoch: int) -> int:
        """A worker only looked at the first batches of an epoch: they wait for it, or nobody has any.

        Returns: batches that are to be made anew.
        """
        pass_ = self.passes[epoch]
        pass_.given.pop(rank, None)
        pass_.over.discard(rank)
        self.newest[rank] = epoch - 1
        if pass_.given:
            return 0
        del self.passes[epoch]
        return pass_.num_made

    def pass_of(self, epoch: int) -> Pass:
        """An epoch that a worker has asked for; who asks ahead in a forgotten one learns its end."""
        return self.passes.get(epoch) or Pass(0)

    def make(self, pass_: Pass, grouping: Grouping, wanted: Mapping[int, int], *, least: int) -> Batch:
        """The next batch of a pass, of samples that nobody has; the tail is shared out like a full batch.

        Args:
            pass_: the pass; it has samples left.
            grouping: the groups.
            wanted: samples of each worker in a full batch.
            least: least share of a worker; from 2 on, a tail too small for it joins the batch before.
        """
        left = pass_.num_samples - pass_.cursor
        shares, total = list(wanted.values()), sum(wanted.values())
        if total > left or (least > 1 and 0 < left - total < least * len(wanted)):
            shares = _share_tail(shares, left, least=least)
        counts, start = dict(zip(wanted, shares, strict=True)), pass_.cursor
        parts = []
        for group in grouping.groups:
            starts = {}
            for rank in group.workers:
                starts[rank] = pass_.cursor
                pass_.cursor += counts[rank]
            parts.append(Part(starts=starts, counts={rank: counts[rank] for rank in starts}, share_frac=0.0))
        weights = [sum(wanted[rank] for rank in part.counts) if part.num_samples else 0 for part in parts]
        for part, weight in zip(parts, weights, strict=True):
            part.share_frac = weight / sum(weights)
        batch = Batch(grouping, start, parts, num_waiting=len(wanted) - len(pass_.left))
        pass_.batches.append(batch)
        pass_.grouping = grouping
        return batch


def _share_tail(wanted: Sequence[int], total: int, *, least: int) -> list[int]:
    """Another number of samples in the same proportion, with the least share for all where there is enough."""
    floor = least if total >= least * len(wanted) else 0
    spare = [max(0, count - floor) for count in wanted]
    if sum(spare) == 0:
        spare = [1] * len(wanted)
    return [floor + extra for extra in _shrink(spare, total - floor * len(wanted))]


def _shrink(wanted: Sequence[int], total: int) -> list[int]:
    """So many samples in the same proportion: whole numbers by largest remainder, ties to the first."""
    whole = sum(wanted)
    exact = [n * total / whole for n in wanted]
    counts = [int(x) for x in exact]
    order = sorted(range(len(wanted)), key=lambda i: (counts[i] - exact[i], i))
    for i in order[: total - sum(counts)]:
        counts[i] += 1
    return counts
