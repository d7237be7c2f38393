"""Bottleneck diagnosis: pure rules that turn the events of a run into findings.

A cluster's ideal throughput is the sum of its workers' speeds. The shortfall is attributed to causes separately for
each sync group:

    |<---------------- step ----------------->|
    compute of the slowest member  | exchange       all members wait for links and servers
    own compute | wait             | exchange       the other members wait for the straggler

The slowest member is determined per step. Compute time is a mean, so stalls are included. Exchange time is a median, so
an evaluation between two steps is excluded; such pauses are reported separately. With local steps, all groups of
hybrid mode advance at the pace of the slowest one.

A throttled worker is charged with the throughput it has lost. The largest loss is the bottleneck. The progress line,
the report and ``hpcps top`` all use these rules.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np
import numpy.typing as npt

from hpcps.core.config import CapacityConfig, RunConfig
from hpcps.core.emulation import Emulation
from hpcps.core.events import (
    CapacityEvent,
    ChangeEvent,
    Event,
    GroupingEvent,
    RunEvent,
    ScriptEvent,
    SharesEvent,
)
from hpcps.core.units import counted, format_seconds
from hpcps.telemetry.exchange_causes import ExchangeCauses
from hpcps.telemetry.findings import Diagnosis, Finding, GroupTimes, WorkerTimes, at_common_pace

__all__ = ["BALANCED_FRAC", "REPORTED_FRAC", "SETTLE_STEPS", "Evidence"]

SETTLE_STEPS = CapacityConfig().settle_steps
"""Number of initial steps of a worker that are excluded: those of the speed measurement."""
BALANCED_FRAC = 0.10
"""A run is balanced if no cause costs this fraction of the ideal throughput, and nothing holds its sizes back."""
REPORTED_FRAC = 0.05
"""Smaller losses are not reported."""


class Evidence:
    """Collects the events of a run, other than steps, that the diagnosis needs.

    Attributes:
        exchange: the evidence about servers and links.
    """

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self._began_s = 0.0
        self._capacity: CapacityEvent | None = None
        self._members: tuple[tuple[int, ...], ...] = ()
        self._slowdowns: dict[int, float] = {}
        """By rank: its slowdown factor since the start."""
        self._changed_s: dict[int, float] = {}
        self.exchange = ExchangeCauses(config)
        self._why_equal = ""
        """Why no work of a DDP script moves, with the remedy."""
        self._has_later_sizes = False
        """Sizes were chosen after that warning, so it may concern an earlier model."""

    def note(self, event: Event) -> None:
        """Record any event. Events must arrive in time order."""
        self.exchange.note(event)
        match event:
            case RunEvent():
                self._began_s = event.began_s
            case CapacityEvent():
                self._capacity = event
            case ScriptEvent() if event.warning.startswith("even"):
                self._why_equal = event.text
                self._has_later_sizes = False
            case SharesEvent():
                self._has_later_sizes = True
            case GroupingEvent():
                self._members = event.groups
            case ChangeEvent():
                self._slowdowns[event.worker] = self._slowdowns.get(event.worker, 1.0) * event.ratio
                self._changed_s[event.worker] = event.t_s

    def diagnose(self, steps: Mapping[int, npt.ArrayLike]) -> Diagnosis | None:
        """Diagnose the run; None if no step has samples.

        Args:
            steps: by rank, one row of ``STEP_FIELDS`` for each recent step, at least one. The last field is optional.
        """
        groups = self._groups(steps)
        workers = sorted((each for group in groups for each in group.workers), key=lambda each: each.rank)
        if not workers:
            return None
        speeds = [worker.speed for worker in workers]
        possible = sum(speeds)
        rate = sum(worker.num_samples / worker.step_s for worker in workers)
        s_star = (self._capacity and self._capacity.s_star) or statistics.fmean(speeds) / min(speeds)
        members = [(group, each) for group in groups for each in group.workers]
        uneven = sum(each.speed * (group.compute_s - each.compute_s) / each.step_s for group, each in members)
        between = sum(each.speed * group.exchange_s / each.step_s for group, each in members) / possible
        waiting = (
            self._kept_equal(workers, uneven / possible)
            or _memory(self._capacity, uneven / possible)
            or self._straggler(groups, uneven / possible, s_star=s_star)
        )
        exchange = [*self.exchange.lookups(groups, between)] or [self.exchange.describe(groups, between)]
        is_emulated = Emulation(self._config).has_workers
        findings = self.exchange.blame_cores([waiting, *exchange, *self._throttled(workers)], is_emulated=is_emulated)
        findings = [each for each in findings if each.lost_frac >= REPORTED_FRAC or each.kind == "even"]
        findings.sort(key=lambda each: -each.lost_frac)
        is_unadapted = waiting.kind == "slowest" and _has_equal_sizes(workers)
        is_held_back = is_unadapted or waiting.kind in ("even", "shares", "memory")
        if all(each.lost_frac < BALANCED_FRAC for each in findings) and not (is_held_back and waiting in findings):
            part = f"balanced: {min(1.0, rate / possible):.0%} of"
            brief = f"{part} ideal throughput"
            text = f"{part} this cluster's ideal throughput"
            findings.insert(0, Finding(kind="balanced", lost_frac=0.0, brief=brief, text=text))
        if (paused := statistics.fmean(group.pause_frac for group in groups)) >= REPORTED_FRAC:
            brief = f"pauses take {paused:.0%}"
            text = f"{brief} of the total time"
            remedy = "if they are evaluations or checkpoints, run them less often"
            findings.append(Finding(kind="pauses", lost_frac=paused, brief=brief, text=text, remedy=remedy))
        return Diagnosis(
            samples_per_s=rate,
            possible_samples_per_s=possible,
            s_star=s_star,
            workers=tuple(workers),
            busy_frac=self.exchange.busy_frac(),
            findings=tuple(findings),
        )

    def _groups(self, steps: Mapping[int, npt.ArrayLike]) -> list[GroupTimes]:
        """Return the current groups. Hybrid mode starts with one group and may never regroup."""
        first = [(rank,) for rank in steps] if self._config.sync_mode == "async" else [tuple(steps)]
        rows = {rank: np.asarray(own, np.float64) for rank, own in steps.items()}
        members = ({rank: rows[rank] for rank in group if rank in rows} for group in self._members or first)
        groups = [group for group in map(GroupTimes.of, filter(None, members)) if group.workers]
        return at_common_pace(groups) if len(groups) > 1 and self._has_common_pace else groups

    @property
    def _has_common_pace(self) -> bool:
        has_local_steps = self._config.wants_local_steps and self.exchange.optimizer_on != "servers"
        return has_local_steps and self._config.sync_mode == "hybrid"

    def _kept_equal(self, workers: Sequence[WorkerTimes], lost_frac: float) -> Finding | None:
        """Describe a DDP script that hpcps does not balance, even if that costs nothing."""
        if not self._why_equal or (self._has_later_sizes and not _has_equal_sizes(workers)):
            return None
        return Finding(
            kind="even",
            lost_frac=lost_frac,
            brief=f"no work moves, {lost_frac:.0%} lost to stragglers",
            text=f"{lost_frac:.0%} of the throughput is lost waiting for stragglers",
            remedy=self._why_equal,
        )

    def _straggler(self, groups: Sequence[GroupTimes], lost_frac: float, *, s_star: float) -> Finding:
        """Describe the throughput lost to waiting for the slowest member of a group."""
        widest = max(groups, key=lambda group: group.compute_s - min(each.compute_s for each in group.workers))
        if self._has_common_pace:  # the straggler may be in another group
            widest = replace(widest, workers=tuple(each for group in groups for each in group.workers))
        slowest = max(widest.workers, key=lambda each: each.compute_s)
        rank = slowest.rank
        mean_s = statistics.fmean(each.compute_s for each in widest.workers)
        if widest.compute_s - slowest.compute_s > slowest.compute_s - mean_s:
            return Finding(
                kind="varies",
                lost_frac=lost_frac,
                brief=f"{lost_frac:.0%} lost to compute jitter",
                text=f"{lost_frac:.0%} of the throughput is lost to compute jitter: the straggler changes every step",
                remedy="give the loader sample costs, prefetch data with num_workers, or give each rank its own cores",
            )
        text = f"{lost_frac:.0%} of the throughput is lost waiting for straggler rank {rank}"
        kind = "slowest"
        remedy = "check its data loading, memory and host; or raise the global batch, or leave that worker out"
        if not self._config.heterogeneous:
            kind = "shares"
            text = f"{text}, because all workers compute equally many samples"
            remedy = f"--heterogeneous moves work to faster workers, for up to {s_star:.2f} times the throughput"
        elif not self._config.capacity.rebalance:
            remedy = f"capacity.rebalance=off freezes the batch sizes after the warm-up; switch it on, or {remedy}"
        brief = f"{lost_frac:.0%} lost to straggler rank {rank}"
        return Finding(kind=kind, lost_frac=lost_frac, brief=brief, text=text, remedy=remedy)

    def _throttled(self, workers: Sequence[WorkerTimes]) -> Iterator[Finding]:
        """Find workers that have slowed down. A slowdown common to all is attributed to the script instead."""
        common = max(1.0, min(self._slowdowns.get(worker.rank, 1.0) for worker in workers))
        ratios = {worker.rank: self._slowdowns.get(worker.rank, 1.0) / common for worker in workers}
        before = sum(worker.speed * max(1.0, ratios[worker.rank]) for worker in workers)
        remedy = "check its temperature, its clock rate and other processes on its host"
        if Emulation(self._config).has_workers:
            remedy = "speeds are emulated: if this change was not scripted, raise --emulate-sample-s or free some CPUs"
        for worker in (each for each in workers if ratios[each.rank] > 1):
            ratio = ratios[worker.rank]
            lost_frac = worker.speed * (ratio - 1.0) / before
            since = format_seconds(self._changed_s[worker.rank] - self._began_s)
            yield Finding(
                kind="throttled",
                lost_frac=lost_frac,
                brief=f"{lost_frac:.0%} lost to a slowdown of rank {worker.rank}",
                text=f"rank {worker.rank} slowed down: it takes {ratio:.1f} times as long since {since} into the run",
                remedy=remedy,
            )


def _has_equal_sizes(workers: Sequence[WorkerTimes]) -> bool:
    sizes = [worker.num_samples for worker in workers]
    return max(sizes) - min(sizes) < 1


def _memory(capacity: CapacityEvent | None, lost_frac: float) -> Finding | None:
    """Attribute the wait for stragglers to memory, if the caps explain at least half of it."""
    if capacity is None or not capacity.memory_bound or 1 - 1 / capacity.memory_gain < lost_frac / 2:
        return None
    rank = capacity.memory_bound[0]
    num_ranks = len(capacity.memory_bound)
    cap = counted(capacity.caps[capacity.workers.index(rank)], "sample")
    others = f" ({num_ranks} ranks are limited)" if num_ranks > 1 else ""
    return Finding(
        kind="memory",
        lost_frac=lost_frac,
        brief=f"{lost_frac:.0%} lost to the memory limit of rank {rank}",
        text=f"{lost_frac:.0%} of the throughput is lost because memory limits rank {rank} to {cap}{others}",
        remedy=f"micro-batches give up to {capacity.memory_gain:.2f} times the throughput: pass micro_batch= to"
        " DistributedLoader, or accumulate gradients over smaller batches in a DDP script",
    )
