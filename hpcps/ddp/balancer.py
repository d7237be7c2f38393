"""The agreement of a DDP script's workers before each backward pass: loss weights, and the next plan.

Each worker contributes one row of numbers. Every decision follows from the rows alone, so all workers make it alike.
"""

from __future__ import annotations

import enum
import zlib
from collections.abc import Sequence

import numpy as np
import torch
from torch.utils.hooks import RemovableHandle

from hpcps.ddp import weights
from hpcps.ddp.datasets import digest_dataset
from hpcps.ddp.feed import Feed, Shape
from hpcps.ddp.loaders import Loaders, Match, Pass, ScriptLoader, Status
from hpcps.ddp.notices import Notices
from hpcps.errors import DataError
from hpcps.torch.loss_graph import LossTerm, TermKind, read_terms
from hpcps.worker.client import Array
from hpcps.worker.context import WorkerContext

__all__ = ["Balancer", "Veto"]

_NUM_INLINE = 4
"""Loss terms whose facts fit into the row; more need a second collective."""
_MAX_SHARED = 3
"""Backward passes in a row before which several loaders were read. From then on they count as read together."""
_STATE, _SYNCS, _SIZE, _IS_NEW, _PASS, _DRAWN, _ORDER, _PROPOSAL, _VETO, _SIGNATURE, _FACTS = range(11)
"""Columns of the row."""


class _State(enum.IntEnum):
    """What a worker knows about the loader of its batch."""

    OTHER = 0
    READY = 1
    BALANCED = 2
    ENDED = 3


class Veto(enum.Enum):
    """A reason to keep a loader's batches even."""

    NEGATIVES = (
        "the loss compares the samples of a local batch with each other (in-batch negatives), so it depends on the"
        " batch size; --loss mean balances it anyway"
    )
    GATHER = "the script calls all_gather on its batch before backward, which needs equal sizes"
    LOADERS = "the script trains on several loaders at once"
    SAMPLER = "a copy of its sampler does not yield the same indices; use a DistributedSampler"
    ORDER = (
        "the workers' samplers shuffle differently; give them the same seed and set_epoch, and a generator of their own"
    )
    DATA = (
        "its dataset differs between workers; call torch.manual_seed(0) on all of them before the data is generated or"
        " split"
    )
    SMALL = "its batches are too small to be cut; raise the batch size"


_VETOES = (None, *Veto)


class Balancer:
    """One worker's part of the agreement.

    Attributes:
        weighs: a loader has been balanced, so every backward pass needs weights.
        is_uneven: an uneven plan has been scheduled.
        feeds: the latest batch was from a balanced loader, and has advanced the `Feed`.
        veto: a reason that this worker has found since the last backward pass.
    """

    def __init__(self, worker: WorkerContext, loaders: Loaders, *, feed: Feed, notices: Notices) -> None:
        self.weighs = self.is_uneven = bool(loaders.first_plan)
        self.feeds = False
        self.veto: Veto | None = None
        self._worker = worker
        self._loaders = loaders
        self._feed = feed
        self._notices = notices
        self._num_shared = 0
        self._has_gathered = False
        self._digest: tuple[object, int] = None, 0
        """The dataset that was checked last, and its digest."""

    def wants(self, batch: Match) -> bool:
        """Return whether the workers must call `agree` for a batch."""
        return self.weighs or (batch.source is not None and batch.source.loader.status is Status.UNDECIDED)

    def agree(self, losses: Sequence[torch.Tensor], batch: Match, *, syncs: bool) -> list[RemovableHandle]:
        """Weight the losses of the coming backward pass, and schedule the next plan. Collective over the workers.

        Returns: the hooks that apply the weights.

        Raises:
            DataError: the workers do not make the same backward passes.
        """
        terms, source = self._terms(losses), batch.source
        compared = [term for term in terms if term.kind in (TermKind.LOSS, TermKind.REDUCTION)]
        facts, num_inline = weights.term_facts(compared), _NUM_INLINE * weights.NUM_FACTS
        with self._loaders.lock:
            row = [*self._head(batch, terms, syncs=syncs), weights.signature(compared), *facts[:num_inline]]
            rows = self._gather(row)
            self._loaders.num_agreements += 1
            if source is not None and not np.ptp(rows[:, _PASS]):
                self._plan(source, rows, terms)
        if not self.weighs:
            return []
        found = None if np.ptp(rows[:, _SIGNATURE]) else rows[:, _FACTS : _FACTS + len(facts)]
        if found is not None and len(facts) > num_inline:
            found = np.hstack([found, self._exchange(facts[num_inline:])])
        columns = {term: at * weights.NUM_FACTS for at, term in enumerate(compared) if found is not None}
        hooks = []
        for term in terms:
            own = found[:, columns[term] :][:, : weights.NUM_FACTS] if found is not None and term in columns else None
            weight = weights.weigh(term, own, samples=rows[:, _SIZE], worker=self._worker.worker_index)
            self._explain(term, weight)
            if weight.factor != 1.0:
                hooks.append(term.scale_gradient(weight.factor))
        return hooks

    def close(self) -> None:
        """Tell workers that continue to train that this one has ended. Collective over the workers."""
        if self._has_gathered:
            self._gather([_State.ENDED])

    def _terms(self, losses: Sequence[torch.Tensor]) -> list[LossTerm]:
        setting = self._worker.config.loss
        if setting == "auto":
            return [term for loss in losses for term in read_terms(loss)]
        nodes = [loss.grad_fn for loss in losses if loss.grad_fn is not None and setting == "mean"]
        return [LossTerm(kind=TermKind.UNKNOWN, node=node) for node in nodes]

    def _head(self, batch: Match, terms: Sequence[LossTerm], *, syncs: bool) -> list[float]:
        """Return the columns before the signature."""
        source, active, state = batch.source, self._loaders.take_active(), _State.OTHER
        veto, self.veto = self.veto, None
        if source is None:
            return [state, syncs, batch.size, batch.is_new, -1, 0, 0, 0, 0]
        if source.loader.status is Status.UNDECIDED:
            self._num_shared = self._num_shared + 1 if len(active) > 1 else 0 if active else self._num_shared
            state = _State.READY if active == {source.loader} else _State.OTHER
            veto = Veto.LOADERS if self._num_shared >= _MAX_SHARED else veto
            veto = Veto.NEGATIVES if weights.has_in_batch_negatives(terms) else veto
        elif source.loader.status is Status.BALANCED:
            state, veto = _State.BALANCED, None if source.loader.is_faithful else Veto.SAMPLER
        position = source.schedule.number, source.schedule.num_drawn, source.order
        return [state, syncs, batch.size, batch.is_new, *position, self._feed.proposal, _VETOES.index(veto)]

    def _plan(self, source: Pass, rows: Array, terms: Sequence[LossTerm]) -> None:
        """Decide whether a loader is balanced, and schedule the proposed sizes."""
        loader, start = source.loader, int(rows[:, _DRAWN].max())
        veto = _VETOES[int(rows[:, _VETO].max())]
        if len(set(rows[:, _ORDER]) - {0}) > 1:
            veto = Veto.ORDER
        if veto is None and (rows[:, _STATE] == _State.READY).all():
            veto = self._check(source)
            if veto is None:
                self._activate(loader, terms)
        if veto is not None and loader.status is not Status.EVEN:
            loader.status = Status.EVEN
            source.use((), start=start)
            self._notices.warn(f"the loader of {_name(loader)} is not balanced: {veto.value}")
        self.feeds = loader.status is Status.BALANCED
        if self.feeds:
            shape, plan = Shape(loader.global_batch, loader.num_batches, True), tuple(map(int, rows[:, _PROPOSAL]))
            if shape == self._feed.shape:
                source.use(plan, start=start)
                self.is_uneven |= len(set(plan)) > 1
            if rows[0, _IS_NEW] or shape != self._feed.shape:
                self._feed.advance(shape)

    def _check(self, source: Pass) -> Veto | None:
        """Check that all workers see the same global batch of the same data. Collective over the workers."""
        assert source.first is not None
        loader, pooled = source.loader, [index for part in source.first.parts or () for index in part]
        if self._digest[0] is not loader.dataset:
            with self._worker.metrics.waiting():
                self._digest = loader.dataset, digest_dataset(loader.dataset, pooled) if pooled else 0
        order = zlib.crc32(repr(pooled).encode())
        size = len(loader.dataset) if hasattr(loader.dataset, "__len__") else 0
        row = [source.first.is_faithful, order, size, self._digest[1], loader.num_batches]
        faithful, orders, sizes, digests, num_batches = self._exchange(row).T
        loader.global_batch, loader.num_batches = len(pooled), int(num_batches.min())
        vetoes = {
            Veto.SAMPLER: not faithful.all(),
            Veto.DATA: np.ptp(sizes) or (digests.all() and np.ptp(digests)),
            Veto.ORDER: np.ptp(orders),
            Veto.SMALL: len(pooled) <= self._loaders.min_batch_size * self._worker.num_workers,
        }
        return next((veto for veto, holds in vetoes.items() if holds), None)

    def _activate(self, loader: ScriptLoader, terms: Sequence[LossTerm]) -> None:
        loader.status, self.weighs = Status.BALANCED, True
        given = {"mean": "by samples (--loss mean)", "sum": "none (--loss sum)"}
        self._notices.say(f"balancing the loader of {_name(loader)}: global batches of {loader.global_batch} samples")
        self._notices.say(f"loss weights: {given.get(self._worker.config.loss) or weights.describe(terms)}")

    def _explain(self, term: LossTerm, weight: weights.Weight) -> None:
        if weight.is_guess and self._worker.config.loss == "auto":
            self._notices.warn(
                f"cannot tell how the loss ({term.name}) is reduced over the batch, so its weight may be wrong; pass"
                " --loss mean if it is a mean over the local samples, or --loss sum if it is a sum or is normalized"
                " over all ranks",
                key="guess",
            )
        if weight.is_by_count:
            self._notices.warn(
                "the loss is a mean over a count that differs between samples (tokens or class weights), and is"
                " weighted by that count. This equals one process on the global batch; torchrun averages the means of"
                " the ranks, which is slightly different"
            )

    def _gather(self, row: Sequence[float]) -> Array:
        self._has_gathered = True
        rows = self._exchange([*row, *[0.0] * (_FACTS + _NUM_INLINE * weights.NUM_FACTS - len(row))])
        ended, index = rows[:, _STATE] == _State.ENDED, self._worker.worker_index
        if ended.any() and not ended[index]:
            raise DataError(
                f"cannot continue training on worker {index}: the script of worker {ended.argmax()} has ended; make"
                " the same number of steps on all workers"
            )
        if np.ptp(rows[:, _SYNCS]) and not ended.any():
            raise DataError(
                f"cannot weight the loss on worker {index}: some workers are inside no_sync() and others are not;"
                " accumulate the same number of batches on all workers, or pass --heterogeneous off"
            )
        return rows

    def _exchange(self, row: Sequence[float]) -> Array:
        with self._worker.metrics.waiting():
            return self._worker.client.gather(row, "the other workers to reach backward")


def _name(loader: ScriptLoader) -> str:
    size = f" ({len(loader.dataset):,} samples)" if hasattr(loader.dataset, "__len__") else ""
    return f"{type(loader.dataset).__name__}{size}"
