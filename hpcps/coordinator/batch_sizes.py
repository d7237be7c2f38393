"""Chooses each worker's local batch size from its current speed, within the limits of `SizeLimits`.

The sizes start equal, and follow the speeds from the second timed step on. Costs other than compute enter as extra
fixed time: a group's slower link, and the lag that a worker has to make up. `few_shapes` has the last word where new
sizes are expensive. A batch that has been created keeps its sizes, so a change takes effect only after those batches.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import partial
from typing import NamedTuple

import numpy as np

from hpcps.coordinator.batches import Loader, Pass
from hpcps.coordinator.speeds import SURE_STEPS, Report, Speeds
from hpcps.core.config import NUM_COMPARED_STEPS, PartitionConfig, RunConfig
from hpcps.core.events import SharesEvent
from hpcps.core.layout import Grouping
from hpcps.errors import PlanError
from hpcps.policy.capacity import Lines
from hpcps.policy.partition import (
    Sizes,
    Split,
    equal_batch_sizes,
    even_within,
    smallest_cap,
    split_batch,
    varied_batch_sizes,
)
from hpcps.policy.shapes import Multiples, default_multiple, few_shapes
from hpcps.protocol.batch_messages import LoaderOpen, StepReport
from hpcps.protocol.control import Done

__all__ = ["BatchSizer", "Progress", "SizeLimits"]

_CLEAR_GAIN_FRAC = 0.5
"""Divided by the number of steps, the gain that ends equal sizes: a few steps say little about their own noise. For two
workers that means speeds of 1.7:1 after two steps, and of 1.2:1 after five.
"""
_SETTLING_BAND_FRAC = 0.25
"""The part of the dead band that applies while the first unequal sizes are refined."""
_UNEVEN_S, _MAX_UNEVEN_FRAC = 0.002, 0.1
"""What moving rows costs a DDP script per step (``tests/bench/real.py --cases short-equal``), and the largest fraction
of a step that is charged for it: a clear straggler is relieved however short the steps are.
"""
_S_STAR_CHANGE_FRAC = 0.01
"""Relative change of the predicted speedup S* that is reported even if the local batch sizes stay the same."""

CATCH_UP_STEPS = 64
"""Independent groups drift apart, because sizes are integers. A worker that lags gets smaller local batches, so that it
catches up with the leading worker within this many steps.
"""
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

    def add(self, report: StepReport | Done) -> None:
        """Add the samples and logged metrics that a worker reports."""
        self.num_samples += report.num_samples
        for name, total, weight in zip(report.logged, report.sums, report.weights, strict=True):
            self.sums[name] = self.sums.get(name, 0.0) + total
            self.weights[name] = self.weights.get(name, 0.0) + weight


@dataclass(eq=False, repr=False)
class BatchSizer:
    """The local batch sizes of the workers. In its methods, ``step`` counts the global batches.

    Args:
        config: the run's settings.
        workers: world ranks of the workers, ascending.
        speeds: their speed estimates.
        progress: receives the predicted speedup.
        report: receives an event for new local batch sizes.

    Attributes:
        min_batch_size: the minimum local batch size of a worker that gets any samples.
        limits: takes the workers' reports of memory, micro-batches and shapes.
    """

    config: RunConfig
    workers: tuple[int, ...]
    _: KW_ONLY
    speeds: Speeds
    progress: Progress
    report: Report

    def __post_init__(self) -> None:
        self.min_batch_size = self.config.partition.min_batch_size
        self.limits = SizeLimits(self.config.partition, self.workers)
        self._behind = dict.fromkeys(self.workers, 0)
        """Each worker's lag in batches at the last rebalancing."""
        self._reported_gains = (0.0, 0.0)
        """S* and the gain without memory caps, as in the last event."""

    def check(self, message: LoaderOpen) -> None:
        """Raise `PlanError` if the configured limits cannot hold a loader's global batch."""
        self.limits.check(message, is_equal=not self.config.heterogeneous)

    def current(self, loader: Loader, grouping: Grouping, *, index: int, step: int) -> Sizes:
        """Each worker's local batch size for the full global batch ``index`` of a pass."""
        total = loader.global_batch
        if not self._is_balanced(loader):
            return equal_batch_sizes(total, len(self.workers))
        is_due = loader.review_step is not None and step >= loader.review_step
        if is_due or not (loader.batch_sizes or loader.early_sizes):
            self.rebalance(loader, grouping, step=step)
        purpose = self.config.capacity.purpose
        # hpcps compare needs unequal batches on equal devices too; a DDP script splits them itself.
        is_compared = purpose.records_gradients and step < NUM_COMPARED_STEPS and not loader.is_script
        varies = purpose.alternates_sizes or (is_compared and not loader.batch_sizes)
        takes_turns = total < len(self.workers) and not loader.batch_sizes
        if takes_turns or (varies and not self.limits.has_costly_shapes(loader)):
            return varied_batch_sizes(total, self.limits.high(loader), index, multiples=self.limits.multiples(loader))
        return loader.batch_sizes or loader.early_sizes

    def next_batch(self, loader: Loader, grouping: Grouping, pass_: Pass, *, step: int) -> tuple[Sizes, Sequence[int]]:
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
        """Take each worker's lag in batches; True if one has fallen behind or caught up by enough to rebalance."""
        changed = any(abs(batches - self._behind[rank]) >= _LAG_CHANGE_BATCHES for rank, batches in behind.items())
        if changed:
            self._behind |= behind
        return changed

    def rebalance(self, loader: Loader, grouping: Grouping, *, step: int) -> None:
        """Choose a loader's sizes again: ``early_sizes`` until the speeds are known, and then ``batch_sizes``."""
        if not self._is_balanced(loader):
            return
        speeds = self.speeds
        high = self.limits.high(loader)
        multiples = self.limits.multiples(loader)
        is_optional = multiples is not None and multiples.may_halve and not multiples.is_strict
        even = even_within(loader.global_batch, high, multiples=None if is_optional else multiples)
        current = loader.batch_sizes or loader.early_sizes
        # A first estimate may be wrong, so it gets at most one compilation.
        may_compile = speeds.num_steps >= SURE_STEPS and current in ((), even)
        is_held = self.limits.has_costly_shapes(loader) and not may_compile
        if not speeds.known and (is_held or not speeds.is_timed or self.config.capacity.purpose.alternates_sizes):
            is_legal = current and speeds.is_timed and np.less_equal(current, high).all()
            loader.early_sizes = current if is_legal else even
            return
        lines = self._lines(grouping)
        split = self._split(loader, lines, current=current or even, even=even, high=high)
        split = self._with_few_shapes(loader, lines, split, high=high, step=step)
        if not speeds.known:
            is_new = split.counts != (current or even)
            loader.early_sizes = split.counts
            reason = f"warm-up: {split.reason}"
        else:
            is_new = split.counts != loader.batch_sizes
            loader.batch_sizes = split.counts
            self._report_speeds(loader, lines, split, is_new=is_new)
            # Given speeds are ratios, and predict no seconds.
            by_prior = f"by the given speeds, {split.speedup:.2f} times as fast as equal batch sizes"
            reason = split.reason if speeds.measured else by_prior
        if is_new:
            self.report(SharesEvent(step=step, workers=self.workers, counts=split.counts, reason=reason))

    def _is_balanced(self, loader: Loader) -> bool:
        return loader.trains and not loader.is_even and self.config.heterogeneous

    def _lines(self, grouping: Grouping) -> Lines:
        """The workers' lines. Where each group waits only for its own exchange, its extra link time counts too."""
        lines = self.speeds.lines
        waits_alone = len(grouping.groups) > 1 and not (self.config.overlap or grouping.period)
        if not (waits_alone and self.speeds.measured and all(self.speeds.links.counts)):
            return lines
        groups = np.array([grouping.group_of(rank).index for rank in self.workers])
        waits_s = np.zeros(len(grouping.groups))
        np.maximum.at(waits_s, groups, self.speeds.links.medians())
        return lines.delayed(waits_s[groups] - waits_s.min())

    def _split(self, loader: Loader, lines: Lines, *, current: Sizes, even: Sizes, high: Sequence[int]) -> Split:
        """Keep the current sizes, return to even ones, or take the best ones."""
        speeds = self.speeds
        capacity = self.config.capacity
        is_given = speeds.known and not speeds.measured
        even_s = lines.finish_s(even)
        uneven_frac = min(_MAX_UNEVEN_FRAC, _UNEVEN_S / even_s) if loader.is_script and not is_given else 0.0
        band_frac = capacity.dead_band_frac
        if current == even:
            band_frac = max(band_frac + uneven_frac, 0.0 if is_given else _CLEAR_GAIN_FRAC / max(1, speeds.num_steps))
        elif speeds.num_steps < capacity.settle_steps + capacity.history_steps:
            band_frac *= _SETTLING_BAND_FRAC  # or the error of the first estimate would stay for the whole job
        least = self.min_batch_size if speeds.known else max(1, self.min_batch_size)  # or it would not be timed
        multiples = self.limits.multiples(loader)
        decide = partial(split_batch, total=loader.global_batch, high=high, least=least, multiples=multiples)
        ends_warmup = speeds.known and not loader.batch_sizes and current != even
        split = decide(lines, current=() if ends_warmup else current, band_frac=band_frac)
        if any(self._behind.values()):
            late_s = split.best_s * np.minimum(0.5, np.array(list(self._behind.values())) / CATCH_UP_STEPS)
            late = decide(lines.delayed(late_s), current=current, band_frac=capacity.dead_band_frac)
            return replace(split, counts=late.counts, reason=late.reason)
        gain_frac = 1 - split.best_s / even_s
        is_small = gain_frac < max(capacity.dead_band_frac / 2, uneven_frac)
        if split.counts != even and is_small and min(even) >= min(split.counts):
            return replace(split, counts=even, reason=f"unequal sizes would gain only {max(0, gain_frac):.1%}")
        return split

    def _with_few_shapes(self, loader: Loader, lines: Lines, split: Split, *, high: Sequence[int], step: int) -> Split:
        """Replace sizes by ones that the workers have run, unless new shapes are cheap or worth their cost."""
        since = step if loader.wanted_since is None else loader.wanted_since
        loader.wanted_since = loader.review_step = None
        if not self.limits.has_costly_shapes(loader) or split.counts == loader.batch_sizes:
            return split
        costs_s = self.limits.shape_costs_s()
        known, wait_steps = few_shapes(
            lines, split.counts, loader.batch_sizes, used=loader.used_sizes, costs_s=costs_s, high=high, step=step
        )
        if wait_steps is not None and step >= since + wait_steps:
            return split
        if wait_steps:
            loader.wanted_since = since
            loader.review_step = since + wait_steps
        reason = f"new sizes would save {1 - split.best_s / lines.finish_s(known):.1%}, but need a compilation"
        return replace(split, counts=known, reason=f"{reason} or autotuning")

    def _report_speeds(self, loader: Loader, lines: Lines, split: Split, *, is_new: bool) -> None:
        """Report the lines with new sizes, or if the gain of balancing or of more memory has changed."""
        caps = self.limits.caps(loader)
        bound: tuple[int, ...] = ()
        memory_gain = 1.0
        if caps != self.limits.given_caps:
            decide = partial(split_batch, lines, loader.global_batch, least=self.min_batch_size)
            free = decide(high=self.limits.given_high(loader.global_batch))
            bound = self.limits.memory_bound(free.counts)
            memory_gain = decide(high=self.limits.high(loader)).best_s / free.best_s if bound else 1.0
        gains = split.speedup, memory_gain
        self.progress.s_star = split.speedup
        if is_new or not np.allclose(gains, self._reported_gains, rtol=_S_STAR_CHANGE_FRAC):
            self._reported_gains = gains
            self.report(
                self.speeds.to_event(caps=tuple(caps), s_star=gains[0], memory_bound=bound, memory_gain=memory_gain)
            )


# --- limits ------------------------------------------------------------------------------------------
# What restricts the local batch sizes besides speed: settings, memory, micro-batches and the cost of new shapes.


class _Reported(NamedTuple):
    """The fields of a worker's latest `StepReport` that restrict its sizes."""

    max_samples: int = 0
    awaits_memory: bool = False
    micro_batch: int = 0
    shape_cost_s: float = 0.0
    needs_whole: bool = False
    """A shorter last micro-batch would be an expensive new shape."""


class SizeLimits:
    """The limits of all workers. Lists are in rank order.

    Args:
        config: the configured bounds.
        workers: world ranks of the workers, ascending.
    """

    def __init__(self, config: PartitionConfig, workers: Sequence[int]) -> None:
        self._config = config
        self._workers = tuple(workers)
        self.given_caps = list(config.caps or (0,) * len(workers))
        """The configured caps; 0: none."""
        self._reported: dict[int, _Reported] = {}
        self._unreported = _Reported()
        """Assumed for a worker until its first request: the strictest limits of those that have reported."""

    def await_memory(self) -> None:
        """Assume of the workers that have not reported yet that their memory is limited."""
        self._unreported = self._unreported._replace(awaits_memory=True)

    def record(self, request: StepReport) -> bool:
        """Record a worker's limits; True if they have changed."""
        before = self._reported.get(request.rank)
        shape_cost_s = request.shape_cost_s if self._config.multiple != 1 else 0.0
        if request.micro_batch:  # neither memory nor shapes depend on the number of whole micro-batches
            now = _Reported(micro_batch=request.micro_batch, needs_whole=shape_cost_s > 0)
        else:
            cap = request.max_samples or (before.max_samples if before and not request.awaits_memory else 0)
            now = _Reported(cap, request.awaits_memory, 0, shape_cost_s)
        if now == before:
            return False
        self._reported[request.rank] = now
        assumed = self._unreported
        if before is None:
            self._unreported = _Reported(
                0,
                assumed.awaits_memory or now.awaits_memory or now.max_samples > 0,
                max(assumed.micro_batch, now.micro_batch),
                max(assumed.shape_cost_s, now.shape_cost_s),
                assumed.needs_whole or now.needs_whole,
            )
        return now != (before or assumed)

    def check(self, message: LoaderOpen, *, is_equal: bool) -> None:
        """Raise `PlanError` if the configured limits cannot hold a loader's global batch, or its equal parts."""
        num_workers = len(self._workers)
        batch = message.global_batch
        high = self.given_high(batch)
        multiple = max(1, self._config.multiple)
        most = high[0] + sum(each - each % multiple for each in high[1:])
        equal = equal_batch_sizes(batch, num_workers)
        over = [rank for rank, size, cap in zip(self._workers, equal, high, strict=False) if size > cap]
        if len(high) != num_workers:
            problem = (
                f"got {len(high)} values in partition.caps, need {num_workers} (one per worker); list them in rank"
                " order, with 0 for a worker without a cap"
            )
        elif sum(high) < batch:
            sizes = f"{high[0]}" if len(set(high)) == 1 else ", ".join(map(str, high))
            problem = (
                f"{num_workers} workers of at most {sizes} samples hold {sum(high)}, the global batch is {batch}; raise"
                " partition.max_batch_size or partition.caps, or lower global_batch"
            )
        elif multiple > 1 and not (num_workers - 1) * multiple < batch <= most:
            problem = (
                f"{batch} samples do not give each of {num_workers} workers a multiple of {multiple} within its cap;"
                " lower partition.multiple, or change global_batch"
            )
        elif over and is_equal:
            problem = (
                f"equal local batches of {equal[0]} samples exceed partition.caps for rank {over[0]}; run with"
                " --heterogeneous, raise its cap or lower global_batch"
            )
        else:
            return
        raise PlanError(f"cannot split the batches of loader {message.loader}: {problem}", rank=message.rank)

    def given_high(self, total: int, caps: Sequence[int] = ()) -> list[int]:
        """Each worker's maximum local batch size under the settings, or under other caps; without any, the total."""
        most = self._config.max_batch_size or total
        return [min(cap or most, most) for cap in caps or self.given_caps]

    def caps(self, loader: Loader) -> list[int]:
        """Each worker's maximum local batch size, the smaller of the configured and the measured one; 0: no cap.

        A worker whose memory is not measured yet gets at most its part of the most even split. A memory estimate must
        not end a healthy run: if the caps do not hold the batch, all rise by the same factor.
        """
        total = loader.global_batch
        given = self.given_caps
        reported = self._all()
        if not any(own.max_samples or own.awaits_memory for own in reported):
            return given
        high = self.given_high(total)
        measured = held = [own.max_samples for own in reported]
        if not loader.costs and any(own.awaits_memory for own in reported):
            room = list(map(smallest_cap, measured, high))
            even = even_within(total, room if sum(room) >= total else high)
            held = [max(1, n) if own.awaits_memory else own.max_samples for own, n in zip(reported, even, strict=True)]
        if sum(map(smallest_cap, held, high)) >= total:
            return list(map(smallest_cap, held, given))
        raised = even_within(total, high, weights=list(map(smallest_cap, measured, high)))
        return [smallest_cap(cap and max(cap, n), own) for cap, n, own in zip(measured, raised, given, strict=True)]

    def high(self, loader: Loader) -> list[int]:
        """Each worker's maximum local batch size under all limits; without any, the global batch."""
        return self.given_high(loader.global_batch, self.caps(loader))

    def memory_bound(self, counts: Sequence[int]) -> tuple[int, ...]:
        """World ranks of the workers whose measured memory cap is below these sizes."""
        rows = zip(self._workers, self._all(), counts, strict=True)
        return tuple(rank for rank, own, count in rows if 0 < own.max_samples < count)

    def multiples(self, loader: Loader) -> Multiples | None:
        """The multiples for a loader's sizes; None if any size will do. A micro-batch size replaces the setting."""
        given = self._config.multiple
        reported = self._all()
        default = default_multiple(loader.global_batch // len(reported)) if self.has_costly_shapes(loader) else 1
        sizes = tuple(own.micro_batch or given or default for own in reported)
        is_strict = given > 1 or any(own.needs_whole for own in reported)
        multiples = Multiples(sizes=sizes, is_strict=is_strict, may_halve=set(sizes) == {default})
        return multiples if max(sizes) > 1 and not loader.costs else None

    def has_costly_shapes(self, loader: Loader) -> bool:
        """True if new sizes of a loader are expensive. With sample costs, the sizes vary with every batch anyway."""
        return not loader.costs and any(own.shape_cost_s for own in self._reported.values())

    def shape_costs_s(self) -> list[float]:
        """The extra time of each worker's first step at a new size."""
        return [own.shape_cost_s for own in self._all()]

    def _all(self) -> list[_Reported]:
        return [self._reported.get(rank, self._unreported) for rank in self._workers]
