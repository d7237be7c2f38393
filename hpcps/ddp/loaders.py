"""Cuts the batches of a DDP script's loaders by the agreed plan, and finds the batch that a forward pass is for.

A *plan* is the local batch size of every worker. It starts at a batch number that no worker has prefetched yet, so all
cut each batch alike without communication. A loader stays even until it is known to feed training.
"""

from __future__ import annotations

import enum
import threading
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch

from hpcps.ddp.replay import GlobalBatch
from hpcps.torch.sampler import scaled_part

__all__ = ["Loaders", "Match", "Pass", "ScriptLoader", "Status", "cut"]

_NUM_PASSES = 4
"""Recent passes among which a forward pass is matched."""
_NUM_PENDING = 4096
"""Unmatched batches that are kept per pass: more than any prefetch depth or accumulation window."""


class Status(enum.Enum):
    """Whether a loader is balanced."""

    UNDECIDED = enum.auto()
    BALANCED = enum.auto()
    EVEN = enum.auto()


def cut(plan: Sequence[int], worker: int, *, total: int, least: int) -> slice | None:
    """Return a worker's part of ``total`` samples in a plan's proportions; None if not all can get ``least``."""
    spare, num_spare = [max(0, count - least) for count in plan], total - least * len(plan)
    if num_spare < 0 or not any(spare):
        return None
    start = sum(spare[:worker])
    part = scaled_part(start, start + spare[worker], planned=sum(spare), actual=num_spare)
    return slice(part.start + least * worker, part.stop + least * (worker + 1))


class ScriptLoader:
    """The `Splitter` of one of the script's loaders.

    Attributes:
        dataset: the loader's.
        num_batches: per epoch; 0 if unknown.
        global_batch: samples of its first global batch, once it is balanced.
        plan: for the passes that begin from now on; empty: even.
        is_faithful: all replays of its sampler have reproduced this worker's own batches.
    """

    def __init__(self, loaders: Loaders, dataset: Any, *, num_batches: int) -> None:
        self.dataset = dataset
        self.num_batches = num_batches
        self.status = Status.UNDECIDED
        self.global_batch = 0
        self.plan = loaders.first_plan
        self.is_faithful = True
        self._loaders = loaders

    def split(self, batches: Iterable[Any]) -> Iterator[list[int]]:
        plan = self.plan if torch.is_grad_enabled() else ()
        return self._loaders.draw(Pass(self, plan), iter(batches))


class Pass:
    """One iteration over a loader.

    Attributes:
        first: its first batch.
        num_drawn: batches that the DataLoader has taken, including prefetched ones.
        pending: the local sizes of those that no forward pass has been matched to.
        sizes: all local sizes so far.
        number: its position among the passes that fed training, from 1; 0 before that.
    """

    def __init__(self, loader: ScriptLoader, plan: tuple[int, ...]) -> None:
        self.loader = loader
        self.first: GlobalBatch | None = None
        self.num_drawn = self.number = 0
        self.pending: deque[int] = deque(maxlen=_NUM_PENDING)
        self.sizes: set[int] = set()
        self._plans = deque([(0, plan)])

    def schedule(self, plan: tuple[int, ...], *, start: int) -> None:
        """Use a plan from batch ``start`` on, and in the loader's later passes."""
        self.loader.plan = plan
        if plan != self._plans[-1][1]:
            self._plans.append((start, plan))

    def next_plan(self) -> tuple[int, ...]:
        """Return the plan of the next batch."""
        while len(self._plans) > 1 and self._plans[1][0] <= self.num_drawn:
            self._plans.popleft()
        return self._plans[0][1]


class Match(NamedTuple):
    """The batch of a forward pass; ``is_new`` is False for a further forward pass on the same batch."""

    source: Pass | None
    size: int
    is_new: bool


class Loaders:
    """The loaders of one worker.

    Attributes:
        lock: hold it from reading `Pass.num_drawn` until the plan is scheduled; scripts may prefetch in a thread.
        first_plan: of a new loader; only ``hpcps compare`` begins with uneven batches.
        min_batch_size: no worker gets fewer samples.
        num_draws: batches that were read with gradients enabled.
    """

    def __init__(self, worker: int, *, first_plan: tuple[int, ...] = ()) -> None:
        self.first_plan = first_plan
        self.lock = threading.RLock()
        self.min_batch_size = 1
        self.num_draws = 0
        self._worker = worker
        self._recent: deque[Pass] = deque(maxlen=_NUM_PASSES)
        self._active: set[ScriptLoader] = set()
        self._last = Match(None, 0, False)

    def draw(self, source: Pass, batches: Iterator[GlobalBatch]) -> Iterator[list[int]]:
        """Yield this worker's part of each batch of a pass."""
        for batch in batches:
            with self.lock:
                source.first = source.first or batch
                indices = self._part(source, batch)
                source.num_drawn += 1
                if torch.is_grad_enabled():
                    self.num_draws += 1
                    source.pending.append(len(indices))
                    source.sizes.add(len(indices))
                    self._active.add(source.loader)
                    if source in self._recent:
                        self._recent.remove(source)
                    self._recent.append(source)
            yield indices

    def take_active(self) -> set[ScriptLoader]:
        """Return the loaders that have been read with gradients enabled since the last call."""
        with self.lock:
            active, self._active = self._active, set()
        return active

    def match(self, leading: int | None) -> Match:
        """Find the batch of a training forward pass whose first input has this length.

        It is the oldest pending one of that size: the script may prefetch batches, and skip some.
        """
        with self.lock:
            source, last = self._source(leading), self._last
            self._last = Match(None, leading or 1, True) if source is None else self._take(source, leading, last)
            return self._last

    def _source(self, leading: int | None) -> Pass | None:
        """Return the pass that was read last, unless the script continues with what it prefetched from another."""
        newest, last = self._recent[-1] if self._recent else None, self._last.source
        if last is None or newest is None or newest is last:
            return newest or last
        if newest.loader not in self._active:
            return last if last.pending or not newest.pending or newest.loader is not last.loader else newest
        continues = last.loader in self._active or leading in last.pending
        return last if continues and last.pending and newest.loader is not last.loader else newest

    def _take(self, source: Pass, leading: int | None, last: Match) -> Match:
        if leading in source.pending:
            while source.pending.popleft() != leading:
                pass
            return Match(source, leading, True)
        if leading is not None and leading in source.sizes:
            return Match(source, leading, leading != last.size)
        if source.pending:  # the batch dimension is not the first
            return Match(source, source.pending.popleft(), True)
        return Match(source, last.size, False)

    def _part(self, source: Pass, batch: GlobalBatch) -> list[Any]:
        plan = source.next_plan()
        if len(set(plan)) < 2:
            return batch.own
        parts = batch.parts
        source.loader.is_faithful &= batch.is_faithful
        pooled = [index for part in parts or () for index in part]
        own = cut(plan, self._worker, total=len(pooled), least=self.min_batch_size)
        return batch.own if own is None else pooled[own]
