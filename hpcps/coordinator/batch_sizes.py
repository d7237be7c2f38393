"""Chooses each worker's local batch size from its current speed, within the limits of `size_limits`.

The coordinator rebalances before a batch if a speed or the groups have changed, or a worker has fallen behind. Until
all speeds are known, `Warmup` chooses the sizes. After that `Partition` splits the global batch by the fits. Costs
other than compute enter as extra fixed time: a group's slower link, and the lag that a worker has to make up.
`FewShapes` has the last word where new sizes are expensive. A batch that has been created keeps its sizes, so a change
takes effect only after the batches that workers have prefetched or leased.
"""

from __future__ import annotations

import dataclasses
import enum
import math
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from functools import partial

from hpcps.coordinator.batches import Loader, Pass
from hpcps.coordinator.size_limits import SizeLimits
from hpcps.coordinator.speeds import Report, Speeds
from hpcps.coordinator.warmup import Warmup
from hpcps.core.config import RunConfig
from hpcps.core.events import SharesEvent
from hpcps.core.layout import Grouping
from hpcps.errors import PlanError
from hpcps.policy.capacity import CapacityFit
from hpcps.policy.partition import BatchSizes, Partition, equal_batch_sizes, even_within, smallest_cap, uneven_cost_frac
from hpcps.policy.shapes import FewShapes
from hpcps.protocol.batch_messages import AssignmentRequest, LoaderOpen
from hpcps.protocol.control import Done

__all__ = ["Progress", "BatchSizer", "Urgency"]

_SETTLING_BAND_FRAC = 0.25
"""The part of the dead band that applies while the first unequal sizes are refined."""
_S_STAR_CHANGE_FRAC = 0.01
"""Relative change of the predicted speedup S* that is reported even if the local batch sizes stay the same."""

CATCH_UP_STEPS = 64
"""Independent groups drift apart, because sizes are integers. A worker that lags gets smaller local batches, so that it
catches up with the leading worker within this many steps.
"""

_WORKERS_PER_DRIFT_STEP, _MAX_DRIFT_STEPS = 32, 32
"""Among many workers some fit drifts in every step. The sizes follow such drift once in one step per 32 workers, up to
once in 32 steps. They follow a jump four times as soon.
"""

_LAG_CHANGE_BATCHES = 4
"""A change of this many batches in a worker's lag since the last rebalancing triggers another one."""


class Urgency(enum.Enum):
    """Why the sizes need a review: a worker's limits have changed, its speed has jumped, or it has drifted."""

    LIMITS = enum.auto()
    JUMP = enum.auto()
    DRIFT = enum.auto()


@dataclass(slots=True, kw_only=True)
class Progress:
    """The data for the progress line; counts are cumulative."""

    num_samples: int = 0
    epoch: int = 0
    num_epochs: int = 0
    epoch_total: int = 0
    sums: dict[str, float] = field(default_factory=dict)
    weights: dict[str, float] = field(default_factory=dict)
    s_star: float = 1.0
    staleness: int = 0

    def add(self, report: AssignmentRequest | Done) -> None:
        """Add the samples and logged metrics that a worker reports."""
        self.num_samples += report.num_samples
        for name, total, weight in zip(report.logged, report.sums, report.weights, strict=True):
            self.sums[name] = self.sums.get(name, 0.0) + total
            self.weights[name] = self.weights.get(name, 0.0) + weight


@dataclass(eq=False, repr=False)
class BatchSizer:
    """The local batch sizes of the workers.

    Args:
        config: the run's settings.
        workers: world ranks of the workers, ascending.
        speeds: their speed estimates.
        progress: receives the predicted speedup.
        report: receives an event for new local batch sizes.

    Attributes:
        min_batch_size: the minimum local batch size of a worker that gets any samples.
        limits: takes the workers' reports of memory, micro-batches and shapes.
        warmup: takes their steps until all speeds are known.
    """

    config: RunConfig
    workers: Sequence[int]
    _: KW_ONLY
    speeds: Speeds
    progress: Progress
    report: Report

    def __post_init__(self) -> None:
        self._workers = tuple(self.workers)
        self.partition = Partition(self.config.partition)
        self.min_batch_size = self.config.partition.min_batch_size
        self.limits = SizeLimits(self.config.partition, self.workers)
        self.warmup = Warmup(self.config, self.workers, limits=self.limits, report=self.report)
        self._behind = dict.fromkeys(self.workers, 0)
        """Each worker's lag in batches at the last rebalancing."""
        self._reported_s_star = self._reported_memory_gain = 1.0
        self._first_step: int | None = None
        """The global step at which all speeds were first known; a resumed job does not start at 0."""
        drift_steps = min(_MAX_DRIFT_STEPS, len(self.workers) // _WORKERS_PER_DRIFT_STEP)
        self._gaps = {Urgency.LIMITS: 0, Urgency.JUMP: drift_steps // 4, Urgency.DRIFT: drift_steps}
        self._wanted_gap = self._reviewed = -math.inf
        """Steps from the latest review to the next one, negative if none is requested; and the step of that review."""

    def request_review(self, urgency: Urgency) -> None:
        """Record that the sizes may be out of date."""
        gap = self._gaps[urgency]
        self._wanted_gap = gap if self._wanted_gap < 0 else min(gap, self._wanted_gap)

    def take_review(self, *, step: int) -> bool:
        """True if the caller should `rebalance` before it creates the global batch ``step``."""
        if self._wanted_gap < 0 or self._reviewed <= step < self._reviewed + self._wanted_gap:
            return False
        self._wanted_gap = -math.inf
        self._reviewed = step
        self.speeds.note_balanced()
        return True

    def rebalance(self, loader: Loader, grouping: Grouping, *, step: int) -> None:
        """Recompute a loader's local batch sizes, once every worker's speed is known.

        With several groups, each waits only for its own exchange, so a group's extra link time is added to its members'
        fixed cost. It is not added with a single group, where all wait for the slowest link whatever their batch size,
        or if the exchange overlaps the next steps.

        Args:
            loader: receives the new sizes.
            grouping: the current groups.
            step: global batches so far.
        """
        if not loader.trains or loader.is_even or not self.speeds.known:
            return
        batch = loader.global_batch
        progress = self.progress
        fits = self.speeds.fits_in(() if self.config.overlap or grouping.period else grouping.ranks)
        caps = self.limits.caps(loader)
        equal = equal_batch_sizes(batch, len(self._workers))
        current = loader.batch_sizes or loader.early_sizes or equal
        cost_frac = uneven_cost_frac(fits, batch) if loader.is_script and self.speeds.measured else 0.0
        decide = partial(
            self.partition.decide,
            total=batch,
            current=current,
            caps=caps,
            least=self.min_batch_size,
            dead_band_frac=min(self._dead_band_frac(loader, step) + cost_frac * (current == equal), 0.99),
            multiples=self.limits.multiples(loader),
        )
        sizes = decide(fits)
        if cost_frac and current != equal and 1 - 1 / sizes.speedup < cost_frac:
            sizes = decide(fits, current=equal, dead_band_frac=2 * cost_frac)
        if not loader.batch_sizes and sizes.counts == loader.early_sizes:
            sizes = decide(fits, current=None)  # the dead band must not preserve the error of the early estimate
        capacity = self.config.capacity
        self._first_step = step if self._first_step is None else self._first_step
        if (
            sizes.is_undecided
            and self.warmup.alternates
            and not loader.batch_sizes
            and capacity.rebalance
            and step - self._first_step < capacity.history_steps
        ):
            return  # continue the warm-up: equal sizes would never reveal the cost per sample
        progress.s_star = sizes.speedup
        bound, memory_gain = self._memory_bound(loader, fits, caps)
        if any(self._behind.values()):
            step_s = max(fit.seconds(n) for fit, n in zip(fits, sizes.counts, strict=True))
            late_s = [step_s * min(0.5, self._behind[rank] / CATCH_UP_STEPS) for rank in self._workers]
            fits = [fit.delayed(s) for fit, s in zip(fits, late_s, strict=True)]
            sizes = decide(fits)
        sizes = self._with_few_shapes(loader, fits, sizes, step=step)
        changed = sizes.counts != loader.batch_sizes
        ratios = progress.s_star / self._reported_s_star, memory_gain / self._reported_memory_gain
        if changed or any(abs(ratio - 1) >= _S_STAR_CHANGE_FRAC for ratio in ratios):
            self._reported_s_star = progress.s_star
            self._reported_memory_gain = memory_gain
            self.report(
                self.speeds.to_event(
                    caps=tuple(caps), s_star=progress.s_star, memory_bound=bound, memory_gain=memory_gain
                )
            )
        if changed:
            loader.batch_sizes = sizes.counts
            # A prior gives the ratios of the speeds, and no seconds.
            by_prior = f"by the given speeds, {sizes.speedup:.2f} times as fast as equal batch sizes"
            reason = sizes.reason if self.speeds.measured else by_prior
            self.report(SharesEvent(step=step, workers=self._workers, counts=sizes.counts, reason=reason))

    def _dead_band_frac(self, loader: Loader, step: int) -> float:
        """The gain that a change of the sizes needs.

        The first fits come from the warm-up's sizes, and are a few percent off at the sizes that they lead to. The full
        dead band would keep that error for the whole job, so it is narrower until the fits' history has been renewed.
        """
        capacity = self.config.capacity
        is_uneven = bool(loader.batch_sizes) and max(loader.batch_sizes) - min(loader.batch_sizes) > 1
        is_settling = self._first_step is not None and step - self._first_step < capacity.history_steps
        band_frac = capacity.dead_band_frac * (_SETTLING_BAND_FRAC if is_uneven and is_settling else 1.0)
        return min(max(band_frac, self.speeds.noise_frac), 0.99)

    def current(self, loader: Loader, grouping: Grouping, *, index: int, step: int) -> tuple[int, ...]:
        """Each worker's local batch size for a full global batch, in rank order.

        Args:
            loader: the batch's loader.
            grouping: the current groups.
            index: index of the batch in its epoch.
            step: global batches so far.
        """
        num_workers = len(self._workers)
        if not loader.trains or loader.is_even or not self.config.heterogeneous:
            return equal_batch_sizes(loader.global_batch, num_workers)
        jump_steps = max(1, self._gaps[Urgency.JUMP])
        is_first = not loader.batch_sizes and (self._first_step is None or index % jump_steps == 0)
        if is_first or (loader.review_step is not None and step >= loader.review_step):
            self.rebalance(loader, grouping, step=step)
        return loader.batch_sizes or self.warmup.sizes(loader, index=index, step=step, least=self.min_batch_size)

    def next_batch(
        self, loader: Loader, grouping: Grouping, pass_: Pass, *, step: int
    ) -> tuple[tuple[int, ...], Sequence[int]]:
        """The sizes for the next batch of a pass, and the caps if it may be the last one.

        If shapes are expensive, a short last batch is split evenly, so that it has the same shapes in every epoch.
        """
        sizes = self.current(loader, grouping, index=pass_.num_made, step=step)
        left = pass_.num_samples - pass_.cursor
        if left >= 2 * loader.global_batch or not loader.trains:
            return sizes, ()
        high = self.limits.high(loader)
        if left < loader.global_batch and self.limits.has_costly_shapes(loader):
            sizes = even_within(loader.global_batch, high)
        return sizes, high

    def update_lag(self, behind: Mapping[int, int]) -> bool:
        """True if a worker has fallen behind the leading one, or has caught up, by enough to rebalance.

        Args:
            behind: each worker's lag in batches.
        """
        changed = self.config.heterogeneous and any(
            abs(batches - self._behind[rank]) >= _LAG_CHANGE_BATCHES for rank, batches in behind.items()
        )
        if changed:
            self._behind |= behind
        return changed

    def check(self, message: LoaderOpen) -> None:
        """Raise `PlanError` if the configured caps cannot hold a loader's global batch."""
        partition = self.config.partition
        num_workers = len(self._workers)
        name = f"cannot split the batches of loader {message.loader}"
        batch = message.global_batch
        if partition.caps and len(partition.caps) != num_workers:
            raise PlanError(
                f"{name}: got {len(partition.caps)} values in partition.caps, need {num_workers} (one per worker); list"
                " them in rank order, with 0 for a worker without a cap",
                rank=message.rank,
            )
        high = [smallest_cap(partition.max_batch_size, each) or batch for each in self.limits.given_caps]
        if sum(high) < batch:
            max_size = f"{high[0]}" if len(set(high)) == 1 else ", ".join(map(str, high))
            raise PlanError(
                f"{name}: {num_workers} workers of at most {max_size} samples hold {sum(high)}, the global batch is"
                f" {batch}; raise partition.max_batch_size or partition.caps, or lower global_batch",
                rank=message.rank,
            )
        multiple = max(1, partition.multiple)
        most = high[0] + sum(each - each % multiple for each in high[1:])
        if multiple > 1 and not (num_workers - 1) * multiple < batch <= most:
            raise PlanError(
                f"{name}: {batch} samples do not give each of {num_workers} workers a multiple of {multiple} within its"
                " cap; lower partition.multiple, or change global_batch",
                rank=message.rank,
            )
        equal = equal_batch_sizes(batch, num_workers)
        over = [rank for rank, n, max_size in zip(self._workers, equal, high, strict=True) if n > max_size]
        if over and not self.config.heterogeneous:
            raise PlanError(
                f"{name}: equal local batches of {equal[0]} samples exceed partition.caps for rank {over[0]}; run with"
                " --heterogeneous, raise its cap or lower global_batch",
                rank=message.rank,
            )

    def _with_few_shapes(
        self, loader: Loader, fits: Sequence[CapacityFit], sizes: BatchSizes, *, step: int
    ) -> BatchSizes:
        """Replace sizes by ones that the workers have run, unless new shapes are cheap or worth their cost."""
        since = step if loader.wanted_since is None else loader.wanted_since
        loader.wanted_since = loader.review_step = None
        if not self.limits.has_costly_shapes(loader) or sizes.counts == loader.batch_sizes:
            return sizes
        choice = FewShapes().decide(
            fits,
            sizes.counts,
            current=loader.batch_sizes,
            shapes=self.limits.shapes(loader),
            high=self.limits.high(loader),
            step=step,
            waited_steps=step - since,
        )
        if choice.wait_steps:
            loader.wanted_since = since
            loader.review_step = since + choice.wait_steps
        return dataclasses.replace(sizes, counts=choice.counts, reason=choice.reason or sizes.reason)

    def _memory_bound(
        self, loader: Loader, fits: Sequence[CapacityFit], caps: Sequence[int]
    ) -> tuple[tuple[int, ...], float]:
        """The workers whose memory keeps them from a larger batch, and the speedup without that limit."""
        given = self.limits.given_caps
        if list(caps) == given:
            return (), 1.0
        decide = partial(self.partition.decide, fits, loader.global_batch, least=self.min_batch_size)
        free = decide(caps=given)
        bound = self.limits.memory_bound(free.counts)
        return bound, decide(caps=caps).best_s / free.best_s if bound else 1.0
