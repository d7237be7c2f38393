"""Chooses each worker's local batch size from its current speed, within its memory limit.

The coordinator rebalances when a speed changes, when the groups change, and when a worker falls behind the others.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from hpcps.coordinator.batches import Loader
from hpcps.coordinator.speeds import Report, Speeds
from hpcps.core.config import RunConfig
from hpcps.core.events import SharesEvent
from hpcps.core.plan import Grouping
from hpcps.errors import PlanError
from hpcps.policy.partition import Partition, equal_batch_sizes, smallest_cap, warmup_batch_sizes
from hpcps.protocol.batch_messages import AssignmentRequest, LoaderOpen
from hpcps.protocol.control import Done

__all__ = ["Progress", "BatchSizer"]

_S_STAR_CHANGE_FRAC = 0.01
"""Relative change of the predicted speedup S* that is reported even if the local batch sizes stay the same."""

CATCH_UP_STEPS = 64
"""A straggler gets smaller local batches, so that it catches up with the leading worker within this many steps."""

_LAG_CHANGE_BATCHES = 4
"""A change of this many batches in a worker's lag since the last rebalancing triggers another one."""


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


class BatchSizer:
    """The local batch sizes of the workers.

    Args:
        config: the run's settings.
        workers: world ranks of the workers, ascending.
        speeds: their speed estimates.
        partition: the policy that splits a global batch.
        progress: receives the predicted speedup.
        report: receives an event for new local batch sizes.

    Attributes:
        least: the minimum local batch size of a worker that gets any samples.
    """

    def __init__(
        self,
        config: RunConfig,
        workers: Sequence[int],
        *,
        speeds: Speeds,
        partition: Partition,
        progress: Progress,
        report: Report,
    ) -> None:
        self._config = config
        self._workers = tuple(workers)
        self._speeds = speeds
        self._partition = partition
        self._progress = progress
        self._report = report
        self.min_batch_size = config.partition.min_share
        self._behind = dict.fromkeys(workers, 0)
        """Each worker's lag in batches at the last rebalancing."""
        self._reported_s_star = 1.0
        self._first_step: int | None = None
        """The global step at which all speeds were first known; a resumed job does not start at 0."""

    def rebalance(self, loader: Loader, grouping: Grouping, *, step: int) -> None:
        """Recompute a loader's local batch sizes, once every worker's speed is known.

        With several groups, each waits only for its own exchange, so a group's extra link time is added to its members'
        fixed cost. It is not added with a single group, where all wait for the slowest link whatever their batch size,
        or if the exchange overlaps the next step.

        Args:
            loader: receives the new sizes.
            grouping: the current groups.
            step: global batches so far.
        """
        if not loader.trains or loader.is_even or not self._speeds.known:
            return
        batch, progress = loader.global_batch, self._progress
        groups = [group.workers for group in grouping.groups] if self._config.overlap == 0 else []
        fits, caps = self._speeds.fits_in(groups), self.caps(batch)
        decide = partial(
            self._partition.decide,
            total=batch,
            current=loader.batch_sizes or equal_batch_sizes(batch, len(self._workers)),
            caps=caps,
            least=self.min_batch_size,
            dead_band_frac=min(max(self._config.capacity.dead_band_frac, self._speeds.noise_frac), 0.99),
        )
        sizes = decide(fits)
        capacity = self._config.capacity
        self._first_step = step if self._first_step is None else self._first_step
        if (
            sizes.is_undecided
            and not loader.batch_sizes
            and capacity.follow
            and step - self._first_step < capacity.history_steps
        ):
            return  # continue the warm-up: equal sizes would never reveal the cost per sample
        progress.s_star = sizes.speedup
        if any(self._behind.values()):
            step_s = max(fit.seconds(n) for fit, n in zip(fits, sizes.counts, strict=True))
            late_s = [step_s * min(0.5, self._behind[rank] / CATCH_UP_STEPS) for rank in self._workers]
            fits = [dataclasses.replace(fit, fixed_s=fit.fixed_s + s) for fit, s in zip(fits, late_s, strict=True)]
            sizes = decide(fits)
        changed = sizes.counts != loader.batch_sizes
        if changed or abs(progress.s_star / self._reported_s_star - 1) >= _S_STAR_CHANGE_FRAC:
            self._reported_s_star = progress.s_star
            self._report(self._speeds.to_event(caps=tuple(caps), s_star=progress.s_star))
        if changed:
            loader.batch_sizes = sizes.counts
            event = SharesEvent(step=step, workers=tuple(self._workers), counts=sizes.counts, reason=sizes.reason)
            self._report(event)

    def current(self, loader: Loader, grouping: Grouping, *, index: int, step: int) -> tuple[int, ...]:
        """Each worker's local batch size for a full global batch, in rank order.

        Args:
            loader: the batch's loader.
            grouping: the current groups.
            index: index of the batch in its epoch.
            step: global batches so far.
        """
        num_workers = len(self._workers)
        if not loader.trains or loader.is_even or not self._config.heterogeneous:
            return equal_batch_sizes(loader.global_batch, num_workers)
        if not loader.batch_sizes:
            self.rebalance(loader, grouping, step=step)
        if loader.batch_sizes:
            return loader.batch_sizes
        max_size, caps = self._config.partition.max_share, self.caps(loader.global_batch)
        return warmup_batch_sizes(loader.global_batch, num_workers, index, max_share=max_size, caps=caps)

    def update_lag(self, behind: Mapping[int, int]) -> bool:
        """True if a worker has fallen behind the leading one, or has caught up, by enough to rebalance.

        Args:
            behind: each worker's lag in batches.
        """
        changed = self._config.heterogeneous and any(
            abs(batches - self._behind[rank]) >= _LAG_CHANGE_BATCHES for rank, batches in behind.items()
        )
        if changed:
            self._behind |= behind
        return changed

    def caps(self, total: int) -> list[int]:
        """Each worker's maximum local batch size, the smaller of the configured and the measured one; 0: no cap.

        A memory estimate must not end a healthy run: if the measured caps do not hold the batch, they are ignored.
        """
        measured = self._speeds.max_samples
        given = self._config.partition.caps or (0,) * len(self._workers)
        max_size = self._config.partition.max_share or total
        caps = [smallest_cap(own, measured.get(rank, 0)) for rank, own in zip(self._workers, given, strict=True)]
        return caps if sum(min(cap or max_size, max_size) for cap in caps) >= total else list(given)

    def check(self, message: LoaderOpen) -> None:
        """Raise `PlanError` if the configured caps cannot hold a loader's global batch."""
        partition, num_workers = self._config.partition, len(self._workers)
        name, batch = f"cannot split the batches of loader {message.loader}", message.global_batch
        if partition.caps and len(partition.caps) != num_workers:
            raise PlanError(
                f"{name}: got {len(partition.caps)} values in partition.caps, need {num_workers} (one per worker); list"
                " them in rank order, with 0 for a worker without a cap",
                rank=message.rank,
            )
        own = partition.caps or (0,) * num_workers
        high = [smallest_cap(partition.max_share, each) or batch for each in own]
        if sum(high) < batch:
            max_size = f"{high[0]}" if len(set(high)) == 1 else ", ".join(map(str, high))
            raise PlanError(
                f"{name}: {num_workers} workers of at most {max_size} samples hold {sum(high)}, the global batch is"
                f" {batch}; raise partition.max_batch_size or partition.caps, or lower global_batch",
                rank=message.rank,
            )
        equal = equal_batch_sizes(batch, num_workers)
        over = [rank for rank, n, max_size in zip(self._workers, equal, high, strict=True) if n > max_size]
        if over and not self._config.heterogeneous:
            raise PlanError(
                f"{name}: equal local batches of {equal[0]} samples exceed partition.caps for rank {over[0]}; run with"
                " --heterogeneous, raise its cap or lower global_batch",
                rank=message.rank,
            )
