"""Chooses each worker's local batch size from its current speed, within the limits of `size_limits`.

The sizes start equal, and follow the speeds from the second timed step on. Costs other than compute enter as extra
fixed time: a group's slower link, and the lag that a worker has to make up. `few_shapes` has the last word where new
sizes are expensive. A batch that has been created keeps its sizes, so a change takes effect only after those batches.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import partial

import numpy as np

from hpcps.coordinator.batches import Loader, Pass
from hpcps.coordinator.size_limits import SizeLimits
from hpcps.coordinator.speeds import SURE_STEPS, Report, Speeds
from hpcps.core.config import NUM_COMPARED_STEPS, RunConfig
from hpcps.core.events import SharesEvent
from hpcps.core.layout import Grouping
from hpcps.policy.capacity import Lines
from hpcps.policy.partition import Sizes, Split, equal_batch_sizes, even_within, split_batch, varied_batch_sizes
from hpcps.policy.shapes import few_shapes
from hpcps.protocol.batch_messages import LoaderOpen, StepReport
from hpcps.protocol.control import Done

__all__ = ["BatchSizer", "Progress"]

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
            return replace(split, counts=even, reason=f"equal batch sizes: others would gain {max(0, gain_frac):.1%}")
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
