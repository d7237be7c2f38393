"""The agreement of a DDP script's workers at each backward pass: loss weights, and the next partition.

Each worker contributes one row of numbers. Every decision follows from the rows alone, so all workers make it alike,
and one collective is enough: no leader has to send its decision back.

Several groups must not wait for each other, so they rebalance only now and then. The rows of the backward passes
between two partitions are *postponed*: sent at once, and checked at the next partition. That needs predicted weights.
A steady job with equal batch sizes skips most agreements (``quiet_passes.py``).
"""

from __future__ import annotations

import enum
import math
import weakref
import zlib
from collections import deque
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any

import numpy as np
from torch.utils.hooks import RemovableHandle

from hpcps.ddp.balancing.agreement_rows import ROW, is_unpooled, lacks_rows, mixes_splits
from hpcps.ddp.balancing.assignment_client import AssignmentClient, LoaderSize
from hpcps.ddp.balancing.quiet_passes import QuietPasses
from hpcps.ddp.balancing.reasons import Obstacle
from hpcps.ddp.checks.guards import DriftGuard, PassGuard, check_lengths
from hpcps.ddp.data.collation import Collation, check_collation
from hpcps.ddp.data.datasets import digest_dataset
from hpcps.ddp.data.kept_batches import Reuse
from hpcps.ddp.data.loaders import LoaderPass, Loaders, Match, ScriptLoader, Status
from hpcps.ddp.data.padding import agree_on_padding
from hpcps.ddp.loss.weighting import LossReading, LossWeighting
from hpcps.ddp.notices import Notices
from hpcps.errors import DataError
from hpcps.torch.trace.blind_spots import BlindSpot
from hpcps.worker.client import Array, RequestHandle
from hpcps.worker.columns import Rows
from hpcps.worker.context import WorkerContext

__all__ = ["Balancer"]

_MAX_SHARED = 3
"""Backward passes in a row before which several loaders were read. From then on they count as read together."""
_REBALANCE_INTERVAL = 32
"""Backward passes between two rebalancings of several groups. The first come sooner, while speeds are measured."""


class _State(enum.IntEnum):
    """What a worker knows about the loader of its batch."""

    OTHER = 0
    READY = 1
    BALANCED = 2
    ENDED = 3
    DRAWING = 4


_OBSTACLES = (None, *Obstacle)


@dataclass(slots=True)
class _Agreement:
    """The agreement about one backward pass."""

    loss: LossReading
    batch: Match
    syncs: bool
    sent: tuple[Array, RequestHandle] | None = None


@dataclass(eq=False, repr=False)
class Balancer:
    """One worker's part of the agreement.

    Attributes:
        weighs: a loader has been balanced, so every backward pass needs weights.
        is_uneven: an uneven partition has been scheduled.
        feeds: the latest batch was from a balanced loader, and has advanced the `AssignmentClient`.
        may_activate: False while batch sizes must stay equal for another reason than the loss.
        replicas: notices parameters that drift apart.
        fixed_partition: proportions that replace the coordinator's proposals, for ``hpcps compare``.
        may_reassign: the script's model allows whole micro-batches to run on other workers.
        quiet: the passes without an agreement.
    """

    worker: WorkerContext
    loaders: Loaders
    _: KW_ONLY
    assignments: AssignmentClient
    notices: Notices
    weighting: LossWeighting

    def __post_init__(self) -> None:
        self.weighs = False
        self.is_uneven = False
        self.feeds = False
        self.may_activate = True
        self.replicas = DriftGuard()
        self.fixed_partition: tuple[int, ...] = ()
        self.may_reassign = True
        self.quiet = QuietPasses()
        self._uneven_loaders: weakref.WeakSet[ScriptLoader] = weakref.WeakSet()
        self._passes = PassGuard()
        self._deferred: _Agreement | None = None
        self._postponed: deque[_Agreement] = deque()
        self._num_since_regroup = 0
        """Backward passes with a balanced loader since the workers last regrouped."""
        self._num_shared = 0
        self._has_gathered = False
        self._digest: tuple[object, int] = None, 0
        """The dataset that was checked last, and its digest."""

    def wants(self, batch: Match) -> bool:
        """Return whether the workers must call `weigh` for a batch."""
        return self.weighs or _is_undecided(batch)

    def weigh(self, loss: LossReading, batch: Match, *, syncs: bool) -> list[RemovableHandle]:
        """Weight the losses of the coming backward pass, and return the hooks that do it. Collective over the workers.

        With predicted weights, the agreement waits for `start_deferred`.

        Raises:
            DataError: the workers do not make the same backward passes.
        """
        self.start_deferred()  # of an earlier loss of the same backward pass
        self.finish_deferred()
        if self.quiet.num_left:
            self.pass_quietly(batch)
            return self.weighting.apply_predicted(loss)
        agreement = _Agreement(loss, batch, syncs)
        if loss.is_predicted:
            self._deferred = agreement
            return self.weighting.apply_predicted(loss)
        self._start(agreement)
        if self._has_several_groups and self.weighting.prediction.has_failed:
            self.notices.say_groups_wait(
                "the weights of its loss depend on all workers' batches, as those of tokens do"
            )
        rows = self._finish(agreement, rebalances=self._is_rebalance_due(batch))
        # A mean over a count is weighted from the first batch on, so that it has one meaning in the whole run.
        is_being_checked = batch.source is not None and _is_undecided(batch) and batch.source.loader.global_batch > 0
        if not (self.weighs or is_being_checked) or is_unpooled(batch, rows):
            return []
        size_ratios = rows["size_ratio"]
        if batch.needs_sizes and rows["kept"].all():  # each worker has only guessed how the batch was split
            size_ratios = rows["size"] / rows["size"].mean()
            loss.batch = batch._replace(is_uneven=bool(np.ptp(size_ratios)))
        return self.weighting.apply(loss, rows["loss"], samples=rows["size"], size_ratios=size_ratios)

    def pass_quietly(self, batch: Match) -> None:
        """Count one of the `quiet` passes."""
        assert self.assignments.shape is not None
        self.quiet.take()
        self.loaders.take_active()
        self.loaders.num_agreements += 1
        if batch.source is not None:
            batch.source.num_trained += batch.is_new
            _note_replay(batch)
        self.assignments.advance(self.assignments.shape)

    def start_deferred(self) -> None:
        """Start the agreement of a backward pass with predicted weights, once that pass has ended."""
        if self._deferred is not None:
            self._start(self._deferred)

    def finish_deferred(self) -> None:
        """Complete it."""
        agreement = self._deferred
        self._deferred = None
        if agreement is None:
            return
        if self._is_rebalance_due(agreement.batch):
            self._verify(agreement, self._finish(agreement, rebalances=True))
            return
        self._postponed.append(agreement)
        try:
            self._count(agreement.batch)
        finally:
            self.loaders.lock.release()

    def before_regroup(self) -> None:
        """Check the postponed agreements. Collective over the workers."""
        self._check_postponed()
        self._num_since_regroup = 0

    def agree_on_draw(self, row: Sequence[float]) -> Array:
        """Return all workers' rows about the batch that they are drawing from a stream. Collective over the workers.

        Raises:
            DataError: another worker is not drawing one.
        """
        return self._receive(*self._send(state=_State.DRAWING, draw=row))["draw"]

    def close(self) -> None:
        """Tell workers that continue to train that this one has ended. Collective over the workers."""
        self._check_postponed()
        if self._has_gathered and not self.quiet.num_left:
            rows = self._receive(*self._send(state=_State.ENDED, last_numbers=self.weighting.late.numbers_digest))
            if (rows["state"] == _State.ENDED).all():
                self.weighting.last_verdict(rows["last_numbers"])

    @property
    def _has_several_groups(self) -> bool:
        return len(self.worker.client.grouping.groups) > 1

    def _is_rebalance_due(self, batch: Match) -> bool:
        if not self._has_several_groups or _is_undecided(batch):
            return True
        self._num_since_regroup += 1
        return self._num_since_regroup % _REBALANCE_INTERVAL == 0 or self._num_since_regroup.bit_count() == 1

    def _check_postponed(self) -> None:
        while self._postponed:
            agreement = self._postponed.popleft()
            self._verify(agreement, self._checked_rows(agreement))

    def _checked_rows(self, agreement: _Agreement) -> Rows:
        assert agreement.sent is not None
        rows = self._receive(*agreement.sent)
        self.replicas.check_group(rows["sampled"], self.worker.client)
        check_lengths(rows["lengths"])
        if self.is_uneven and not rows["kept"].any():  # a worker without batches may run dummies
            self._passes.note(rows["is_new"])
        return rows

    def _count(self, batch: Match) -> None:
        """Count a backward pass that keeps the partition."""
        self.loaders.num_agreements += 1
        if batch.source is not None:
            loader = batch.source.loader
            batch.source.num_trained += batch.is_new
            self.feeds = loader.status is Status.BALANCED
            if self.feeds and batch.is_new:
                self.assignments.advance(LoaderSize(loader.global_batch, loader.num_batches, True))

    def _verify(self, agreement: _Agreement, rows: Rows) -> None:
        if self.weighs and not is_unpooled(agreement.batch, rows):
            self.weighting.verify(agreement.loss, rows["loss"], samples=rows["size"], size_ratios=rows["size_ratio"])

    def _start(self, agreement: _Agreement) -> None:
        """Send this worker's row. No batch is drawn from then until `_finish` has scheduled the partition."""
        loss_columns = self.weighting.columns(agreement.loss)
        is_checked = self.weighs and agreement.syncs
        sampled = self.replicas.sample(is_uneven=self.is_uneven) if is_checked else []
        self.loaders.lock.acquire()
        batch = agreement.batch
        agreement.sent = self._send(
            **self._loader_fields(batch),
            syncs=agreement.syncs,
            size=batch.size,
            size_ratio=batch.size_ratio,
            is_new=batch.is_new,
            lengths=batch.digest,
            kept=1 + batch.number if batch.reuse is Reuse.AFTER_END else 0,
            num_quiet=self.quiet.offer(limit=self._quiet_limit(agreement)),
            sampled=sampled,
            loss=loss_columns,
        )

    def _quiet_limit(self, agreement: _Agreement) -> float:
        """Return how many of the next passes are sure to be on equal batches, whose gradient is torchrun's as it is."""
        source = agreement.batch.source
        if source is None or not agreement.loss.is_predicted or agreement.batch.is_uneven:
            return 0
        if self._uneven_loaders or any(part.total for part in source.parts) or self.worker.config.wants_local_steps:
            return 0
        if self.weighting.late.follows_rows:
            return 0
        if source.loader.kept.split_totals:  # after its end the script may return to those batches
            return source.loader.num_batches - source.schedule.num_drawn - 1
        return math.inf

    def _finish(self, agreement: _Agreement, *, rebalances: bool) -> Rows:
        """Return the rows of all workers, and schedule the next partition if it ``rebalances``."""
        try:
            self._check_postponed()
            rows = self._checked_rows(agreement)
            source = agreement.batch.source
            if not rebalances:
                self._count(agreement.batch)
                return rows
            self.loaders.num_agreements += 1
            if source is not None and not np.ptp(rows["loader_pass"]):
                self._rebalance(source, rows, agreement.loss)
            is_steady = (rows["state"] == _State.BALANCED).all() and rows["is_new"].all() and rows["num_quiet"].all()
            is_equal = not (np.ptp(rows["loader_pass"]) or (source is not None and source.loader.is_uneven))
            self.quiet.agree(rows["num_quiet"], is_steady=bool(is_steady and is_equal and self.feeds))
        finally:
            self.loaders.lock.release()
        return rows

    def _loader_fields(self, batch: Match) -> dict[str, float]:
        """Return the fields of `ROW` that describe the loader of a batch."""
        source = batch.source
        active = self.loaders.take_active()
        state = _State.OTHER
        if source is None:
            return {"state": state, "loader_pass": -1}
        _note_replay(batch)
        obstacle = source.loader.obstacle
        if source.loader.status is Status.UNDECIDED:
            if len(active) > 1:  # several loaders have fed this backward pass
                self._num_shared += 1
            elif active:
                self._num_shared = 0
            state = _State.READY if active == {source.loader} and self.may_activate else _State.OTHER
            obstacle = Obstacle.LOADERS if self._num_shared >= _MAX_SHARED else obstacle
        elif source.loader.status is Status.BALANCED:
            state = _State.BALANCED
            obstacle = obstacle if source.loader.is_reproduced else Obstacle.SAMPLER
        return {
            "state": state,
            "loader_pass": source.schedule.number,
            "num_drawn": source.schedule.num_drawn,
            "order": source.order,
            "proposal": self.assignments.proposal,
            "obstacle": _OBSTACLES.index(obstacle),
        }

    def _rebalance(self, source: LoaderPass, rows: Rows, loss: LossReading) -> None:
        """Decide whether a loader is balanced, and schedule the proposed sizes."""
        loader = source.loader
        start = int(rows["num_drawn"].max())
        obstacle = _OBSTACLES[int(rows["obstacle"].max())]
        if len(set(rows["order"]) - {0}) > 1:
            obstacle = Obstacle.ORDER
        if loader.is_stream and lacks_rows(rows) and not rows["kept"].any():
            obstacle = Obstacle.SKIPS
        if mixes_splits(loader, rows):
            obstacle = Obstacle.REPLAYED
        source.is_ending |= loader.is_stream and bool(rows["kept"].any() and not rows["kept"].all())
        source.num_trained += bool(rows["is_new"][0])
        verdict = self.weighting.verdict(rows["loss"])
        if obstacle is None and not verdict.reason and (rows["state"] == _State.READY).all():
            obstacle = None if loader.global_batch else self._check(source)
            if obstacle is None and verdict.is_safe:
                obstacle = self._activate(source, loss)
        if obstacle is None and verdict.reason and loader.status is Status.UNDECIDED and rows["size"].max() == 1:
            obstacle = Obstacle.SMALL  # with one sample, the trace cannot tell it from a statistic of the batch
        reason = verdict.reason
        if reason and self.notices.not_reassigned:  # its remedy may be the easier one
            reason = f"{reason}. Also, {self.notices.not_reassigned}"
        if obstacle is not None:
            cause = obstacle.explain(may_reassign=self.may_reassign, not_reassigned=self.notices.not_reassigned)
            reason = f"at {loader.site}, {cause}"
        if reason and loader.status is not Status.UNBALANCED:
            loader.status = Status.UNBALANCED
            source.use((), start=start)
            text = f"the loader of {_name(loader)} keeps equal batch sizes: {reason}"
            self.notices.warn_unbalanced(text)
        self.feeds = loader.status is Status.BALANCED
        if self.feeds:
            shape = LoaderSize(loader.global_batch, loader.num_batches, True)
            partition = self.fixed_partition or tuple(map(int, rows["proposal"]))
            if shape == self.assignments.shape:
                source.use(partition, start=start)
                self.is_uneven |= loader.is_uneven
            if rows["is_new"][0] or shape != self.assignments.shape:
                self.assignments.advance(shape)
        if loader.is_uneven:
            self._uneven_loaders.add(loader)
        else:
            self._uneven_loaders.discard(loader)

    def _check(self, source: LoaderPass) -> Obstacle | None:
        """Check that all workers see the same global batch of the same data. Collective over the workers."""
        assert source.first is not None
        if (row_form := getattr(source.first, "row_form", None)) is not None:
            counts, forms = self._exchange(row_form).T
            source.loader.global_batch = int(counts.sum())
            is_small = counts.max() <= self.loaders.min_batch_size
            found = {
                Obstacle.NO_ROWS: not forms.all(),
                Obstacle.SMALL: is_small,
                Obstacle.SHAPES: np.ptp(forms) or np.ptp(counts),
            }
            return next((obstacle for obstacle, holds in found.items() if holds), None)
        loader = source.loader
        pooled = [index for part in source.first.parts or () for index in part]
        if self._digest[0] is not loader.dataset:
            with self.worker.metrics.waiting():
                digest = digest_dataset(loader.dataset, pooled, loader.child_context) if pooled else 0
                self._digest = loader.dataset, digest
        order = zlib.crc32(repr(pooled).encode())
        size = len(loader.dataset) if hasattr(loader.dataset, "__len__") else 0
        row = [source.first.is_reproduced, order, size, self._digest[1], loader.num_batches]
        faithful, orders, sizes, digests, num_batches = self._exchange(row).T
        loader.global_batch = len(pooled)
        loader.num_batches = int(num_batches.min())
        loader.ends_unequally = bool(np.ptp(num_batches))
        ignores_rank = len(set(map(repr, source.first.parts or ()))) == 1  # it has chosen its samples in __init__
        obstacles = {
            Obstacle.SAMPLER: not faithful.all() or (ignores_rank and np.ptp(orders)),
            Obstacle.DATA: np.ptp(sizes) or (digests.all() and np.ptp(digests)),
            Obstacle.ORDER: np.ptp(orders),
            Obstacle.SMALL: len(pooled) <= self.loaders.min_batch_size * self.worker.num_workers,
        }
        return next((obstacle for obstacle, holds in obstacles.items() if holds), None)

    def _activate(self, source: LoaderPass, loss: LossReading) -> Obstacle | None:
        """Begin to balance a loader, or return the reason against it. Collective over the workers."""
        assert source.first is not None
        loader = source.loader
        padding = agree_on_padding(self.worker, loader, exchange=self._exchange)
        loader.observed.clear()
        loader.is_uniform = padding.is_uniform
        loader.by_length = padding.split
        if not (padding.is_uniform or padding.split) and len(set(map(len, source.first.parts or ()))) > 1:
            return Obstacle.VARIES
        if self._combines_samples(loader, source.first.parts or []):
            return Obstacle.COLLATES
        loader.status = Status.BALANCED
        self.weighs = True
        self.notices.say(
            f"balancing the loader of {_name(loader)}: global batches of {loader.global_batch} samples;"
            " divide a rank's training metrics by the samples that it has seen, not by len(sampler) or batch_size"
        )
        self.notices.say(f"loss weights: {self.weighting.describe(loss)}")
        if padding.split is not None:
            self.notices.say("the batches are padded, and are split by length as well as speed")
        elif padding.reason:
            self.notices.say(f"the batches are padded, but are not split by length: {padding.reason}")
        return None

    def _combines_samples(self, loader: ScriptLoader, parts: list[list[Any]]) -> bool:
        """Check the ``collate_fn``, each worker from its own samples on. Collective over the workers."""
        found = Collation.SEPARATE
        if (collate := loader.collate()) is not None:
            own = self.worker.worker_index
            indices = [index for part in parts[own:] + parts[:own] for index in part]
            with self.worker.metrics.waiting():
                found = check_collation(collate, loader.dataset, indices=indices, context=loader.child_context)
        found = Collation(int(self._exchange([found]).max()))
        if found is Collation.UNKNOWN:
            self.weighting.check.unverified.add(BlindSpot.HIDDEN, f"the collate_fn of the loader at {loader.site}")
        return found is Collation.COMBINED

    def _send(self, **fields: Any) -> tuple[Array, RequestHandle]:
        self._has_gathered = True
        rows = np.zeros((self.worker.num_workers, ROW.width))
        rows[self.worker.worker_index] = ROW.pack(**fields)
        return rows, self.worker.client.allreduce(rows.reshape(-1), everyone=True)

    def _receive(self, table: Array, handle: RequestHandle) -> Rows:
        with self.worker.metrics.waiting():
            self.worker.client.control.wait("the other workers to reach backward", handles=(handle,))
        rows = ROW.unpack(table)
        ended = rows["state"] == _State.ENDED
        index = self.worker.worker_index
        if ended.any() and not ended[index]:
            raise DataError(
                f"cannot continue training on worker {index}: the script of worker {ended.argmax()} has ended; make"
                " the same number of steps on all workers"
            )
        if np.ptp(np.where(rows["state"] == _State.DRAWING, 1, 0)) and not ended.any():
            raise DataError(
                f"cannot balance the iterable dataset on worker {index}: some workers draw a batch while others train,"
                " as when a script skips batches; filter inside the dataset, or pass --heterogeneous off"
            )
        if np.ptp(rows["syncs"]) and not ended.any():
            raise DataError(
                f"cannot weight the loss on worker {index}: some workers are inside no_sync() and others are not;"
                " accumulate the same number of batches on all workers, or pass --heterogeneous off"
            )
        return rows

    def _exchange(self, row: Sequence[float]) -> Array:
        with self.worker.metrics.waiting():
            return self.worker.client.gather(row, "the other workers to reach backward")


def _is_undecided(batch: Match) -> bool:
    return batch.source is not None and batch.source.loader.status is Status.UNDECIDED


def _note_replay(batch: Match) -> None:
    if batch.source is not None and batch.reuse is Reuse.REPLAY:
        loader = batch.source.loader
        loader.obstacle = loader.obstacle or (Obstacle.REPLAYED if loader.kept.split_totals else Obstacle.REPLAYS)


def _name(loader: ScriptLoader) -> str:
    size = f" ({len(loader.dataset):,} samples)" if hasattr(loader.dataset, "__len__") else ""
    return f"{type(loader.dataset).__name__}{size}"
