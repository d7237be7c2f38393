"""How many samples of a batch each worker gets: by what it can do now, and never more than it holds.

The coordinator asks when a speed is another one, when groups change, and when a worker has fallen behind the others.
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
from hpcps.policy.partition import Partition, equal_shares, least_cap, warmup_shares
from hpcps.protocol.control import AssignmentRequest, Done, LoaderOpen

__all__ = ["Progress", "BatchSizer"]

TOLD_S_STAR_FRAC = 0.01
"""A change of S* that is worth an event where the shares stay."""

CATCH_UP_STEPS = 64
"""Steps in which a worker that is behind the first one shall have caught up, by smaller parts of new batches."""

LOOK_BATCHES = 4
"""A worker that is so many batches further behind, or less, than at the last sharing out is worth another one."""


@dataclass(slots=True, kw_only=True)
class Progress:
    """What the progress line is made of; counts since the start."""

    num_samples: int = 0
    epoch: int = 0
    num_epochs: int = 0
    epoch_total: int = 0
    sums: dict[str, float] = field(default_factory=dict)
    weights: dict[str, float] = field(default_factory=dict)
    s_star: float = 1.0
    staleness: int = 0

    def add(self, told: AssignmentRequest | Done) -> None:
        """Count what a worker has trained on and logged."""
        self.num_samples += told.num_samples
        for name, total, weight in zip(told.logged, told.sums, told.weights, strict=True):
            self.sums[name] = self.sums.get(name, 0.0) + total
            self.weights[name] = self.weights.get(name, 0.0) + weight


class BatchSizer:
    """Shares of the workers.

    Args:
        config: the run's settings.
        workers: world ranks of the workers, ascending.
        speeds: what each can do.
        partition: chooses the shares.
        progress: told of what the shares gain.
        report: told of new shares.

    Attributes:
        least: samples that a worker has at least, if it has any.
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
        self.least = config.partition.min_share
        self._behind = dict.fromkeys(workers, 0)
        """Batches that each was behind when the shares were last made."""
        self._told_s_star = 1.0
        self._began: int | None = None
        """Global batches when all speeds were known first: a job that goes on from a checkpoint has made some."""

    def share_out(self, loader: Loader, grouping: Grouping, *, step: int) -> None:
        """Share out a loader's batch anew, once every worker's speed is known.

        With several groups each waits for its own exchange, so the seconds of link that a group has more than the
        others count among its members' fixed ones. In one group of all, every member waits for the slowest link
        whatever its share, so they do not; nor where the exchange runs beside the next step.

        Args:
            loader: its shares change.
            grouping: the groups at hand.
            step: global batches so far.
        """
        if not loader.trains or not self._speeds.known:
            return
        batch, progress = loader.global_batch, self._progress
        groups = [group.workers for group in grouping.groups] if self._config.overlap == 0 else []
        fits, caps = self._speeds.fits_in(groups), self.caps(batch)
        decide = partial(
            self._partition.decide,
            total=batch,
            current=loader.shares or equal_shares(batch, len(self._workers)),
            caps=caps,
            least=self.least,
            dead_band_frac=min(max(self._config.capacity.dead_band_frac, self._speeds.noise_frac), 0.99),
        )
        shares = decide(fits)
        capacity = self._config.capacity
        self._began = step if self._began is None else self._began
        if shares.is_open and not loader.shares and capacity.follow and step - self._began < capacity.history_steps:
            return  # the warm-up goes on: equal shares would never show what a sample costs
        progress.s_star = shares.speedup
        if any(self._behind.values()):
            step_s = max(fit.seconds(n) for fit, n in zip(fits, shares.counts, strict=True))
            late_s = [step_s * min(0.5, self._behind[rank] / CATCH_UP_STEPS) for rank in self._workers]
            fits = [dataclasses.replace(fit, fixed_s=fit.fixed_s + s) for fit, s in zip(fits, late_s, strict=True)]
            shares = decide(fits)
        changed = shares.counts != loader.shares
        if changed or abs(progress.s_star / self._told_s_star - 1) >= TOLD_S_STAR_FRAC:
            self._told_s_star = progress.s_star
            self._report(self._speeds.described(caps=tuple(caps), s_star=progress.s_star))
        if changed:
            loader.shares = shares.counts
            told = SharesEvent(step=step, workers=tuple(self._workers), counts=shares.counts, reason=shares.reason)
            self._report(told)

    def current(self, loader: Loader, grouping: Grouping, *, index: int, step: int) -> tuple[int, ...]:
        """Each worker's part of a full batch, in rank order.

        Args:
            loader: of the batch.
            grouping: the groups at hand.
            index: number of the batch in its epoch.
            step: global batches so far.
        """
        num_workers = len(self._workers)
        if not loader.trains or not self._config.heterogeneous:
            return equal_shares(loader.global_batch, num_workers)
        if not loader.shares:
            self.share_out(loader, grouping, step=step)
        if loader.shares:
            return loader.shares
        most, caps = self._config.partition.max_share, self.caps(loader.global_batch)
        return warmup_shares(loader.global_batch, num_workers, index, max_share=most, caps=caps)

    def follow(self, behind: Mapping[int, int]) -> bool:
        """True if shares are to be made anew, because a worker has fallen behind the first, or has caught up.

        Args:
            behind: by worker, the batches that it is behind.
        """
        news = self._config.heterogeneous and any(
            abs(batches - self._behind[rank]) >= LOOK_BATCHES for rank, batches in behind.items()
        )
        if news:
            self._behind |= behind
        return news

    def caps(self, total: int) -> list[int]:
        """Samples that each worker may have, 0: no cap of its own; the smallest rule holds.

        Measured memory must not end a run that goes well: where it holds too few, only the given caps count.
        """
        measured = self._speeds.max_samples
        given = self._config.partition.caps or (0,) * len(self._workers)
        most = self._config.partition.max_share or total
        caps = [least_cap(own, measured.get(rank, 0)) for rank, own in zip(self._workers, given, strict=True)]
        return caps if sum(min(cap or most, most) for cap in caps) >= total else list(given)

    def check(self, message: LoaderOpen) -> None:
        """Refuse a batch that the given caps do not hold."""
        partition, num_workers = self._config.partition, len(self._workers)
        name, batch = f"cannot share out loader {message.loader}", message.global_batch
        if partition.caps and len(partition.caps) != num_workers:
            raise PlanError(
                f"{name}: got {len(partition.caps)} numbers in partition.caps, need {num_workers} (one a worker); give"
                " one for each worker in rank order, 0 where it has no cap of its own",
                rank=message.rank,
            )
        own = partition.caps or (0,) * num_workers
        high = [least_cap(partition.max_share, each) or batch for each in own]
        if sum(high) < batch:
            most = f"{high[0]}" if len(set(high)) == 1 else ", ".join(map(str, high))
            raise PlanError(
                f"{name}: {num_workers} workers of at most {most} samples hold {sum(high)}, the global batch is"
                f" {batch}; raise partition.max_share or partition.caps, or lower global_batch",
                rank=message.rank,
            )
        equal = equal_shares(batch, num_workers)
        over = [rank for rank, n, most in zip(self._workers, equal, high, strict=True) if n > most]
        if over and not self._config.heterogeneous:
            raise PlanError(
                f"{name}: equal shares of {equal[0]} samples are more than partition.caps allow rank {over[0]}; run"
                " with --heterogeneous, raise its cap or lower global_batch",
                rank=message.rank,
            )
