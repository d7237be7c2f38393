"""Turns the workers' reports into speeds, local batch sizes and the facts from which groups are formed."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence

import numpy as np

from hpcps.coordinator.batch_sizes import BatchSizer, Progress
from hpcps.coordinator.batches import Loader
from hpcps.coordinator.costs import Costs, CostTerms
from hpcps.coordinator.lead_tracker import LeadTracker
from hpcps.coordinator.regrouping import Regrouping
from hpcps.coordinator.speeds import Report, Speeds
from hpcps.core.config import RunConfig
from hpcps.core.events import LinksEvent
from hpcps.policy.cost_model import WorkerFacts
from hpcps.policy.partition import smallest_cap, split_batch
from hpcps.protocol.batch_messages import StepReport

__all__ = ["Balancing", "Links"]


CHANGE_RATIO = 1.5
"""A bandwidth that differs from the last reported one by this factor, in either direction, triggers an event."""


class Balancing:
    """What the `Coordinator` knows about the workers' speeds. In its methods, ``step`` counts the global batches."""

    def __init__(self, config: RunConfig, workers: Sequence[int], *, regrouping: Regrouping, report: Report) -> None:
        self._config = config
        self._workers = tuple(workers)
        self._regrouping = regrouping
        self.progress = Progress()
        capacity = config.capacity if config.heterogeneous else config.capacity.replace(prior=())
        self.speeds = Speeds(capacity, workers, report=report)
        self._links = Links(report=report)
        self.costs = Costs(config.capacity, workers, report=report)
        self.sizer = BatchSizer(config, self._workers, speeds=self.speeds, progress=self.progress, report=report)
        self._has_new_limits = False

    def record(self, request: StepReport) -> None:
        """Record the times and limits that a worker reports."""
        self._links.record(request.rank, request.links)
        timed = self.costs.record(request)
        if self._config.heterogeneous:
            self.speeds.record(request.rank, timed, link_s=request.link_s)
            self._regrouping.merge_waits.record(request.rank, wait_s=request.merge_wait_s, compute_s=sum(timed[1::2]))
            self._has_new_limits |= self.sizer.limits.record(request)

    def review(self, loaders: Iterable[Loader], leads: LeadTracker, *, step: int) -> None:
        """Rebalance before a training batch if speeds, limits or lags have changed."""
        regrouping = self._regrouping
        if self.costs.learn() and self._config.heterogeneous:
            self.speeds.change_unit(*self.costs.steps())
        follows_speeds = self._config.capacity.rebalance or not self.speeds.measured
        is_fitted = self.speeds.update()
        if is_fitted and self._config.sync_mode == "hybrid":
            regrouping.cluster = dataclasses.replace(regrouping.cluster, stalls_s=self.speeds.stalls_s())
        has_new_lag = len(regrouping.grouping.groups) > 1 and self.sizer.update_lag(leads.behind)
        if (is_fitted and follows_speeds) or has_new_lag or self._has_new_limits:
            self._has_new_limits = False
            for loader in loaders:
                self.sizer.rebalance(loader, regrouping.grouping, step=step)

    def regroup(self, loader: Loader, *, index: int, step: int) -> None:
        """Start new groups, with their sizes, at this index of a pass if they are due."""
        if self._regrouping.consider(lambda: self._facts(loader, step), measured=self.speeds.measured, index=index):
            self.sizer.rebalance(loader, self._regrouping.grouping, step=step)

    def _facts(self, loader: Loader, step: int) -> dict[int, WorkerFacts] | None:
        """The facts from which groups are formed; None: too few steps. Across an uplink, one step is enough."""
        speeds = self.speeds
        if not self._config.heterogeneous:
            return dict.fromkeys(self._workers, WorkerFacts(speed=1.0))
        if speeds.measured:
            sizes = self.sizer.current(loader, self._regrouping.grouping, index=0, step=step)
            return WorkerFacts.of(self._workers, speeds.lines, sizes)
        if not (speeds.is_timed or (speeds.num_steps and self._regrouping.may_split_at_uplink)):
            return None
        balanced = split_batch(speeds.fit.lines, loader.global_batch, high=self.sizer.limits.high(loader))
        return WorkerFacts.of(self._workers, speeds.fit.lines, balanced.counts)

    def terms_of(self, loader: Loader, parts: Sequence[Mapping[int, int]]) -> list[CostTerms | None]:
        """For each group, the terms by which its members divide a batch whose samples have costs."""
        is_fitted = loader.trains and self.speeds.known
        lines = self.speeds.lines
        fits = dict(zip(self._workers, np.column_stack([lines.fixed_s, lines.per_sample_s]).tolist(), strict=True))
        caps = dict(zip(self._workers, self.sizer.limits.caps(loader), strict=True))
        return [
            self.costs.terms(
                loader.costs,
                list(counts.values()),
                fits=[fits[rank] for rank in counts] if is_fitted and len(counts) > 1 else (),
                caps=[smallest_cap(self._config.partition.max_batch_size, caps[rank]) for rank in counts],
            )
            for counts in parts
        ]


class Links:
    """The worker-server links of a job.

    Args:
        report: receives a ``links`` event when a worker's links are first known, and when a bandwidth changes.
    """

    def __init__(self, *, report: Report) -> None:
        self._report = report
        self._reported: dict[int, Sequence[float]] = {}
        """By world rank: the bandwidths in the last event."""

    def record(self, rank: int, rates: Sequence[float]) -> None:
        """Record the bandwidth at which a worker has received from each server; 0: unknown, empty: nothing new."""
        reported = self._reported.get(rank, [0.0] * len(rates))
        if any(_has_changed(before, now) for before, now in zip(reported, rates, strict=False)):
            self._reported[rank] = rates
            self._report(LinksEvent(worker=rank, pull_bytes_per_s=tuple(rates)))


def _has_changed(before: float, now: float) -> bool:
    return now > 0 and not before / CHANGE_RATIO < now < before * CHANGE_RATIO
