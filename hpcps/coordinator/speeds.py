"""Estimates each worker's speed: a linear fit of step time over work, scaled by a level that tracks recent steps.

The fit covers compute only; link time is tracked separately. Every report of every worker passes
through here, so a step costs only a few floating-point operations. The line is refitted every
``capacity.interval_steps`` steps, and sooner after a change. This module chooses no batch sizes and reads no clock.

Recent steps are kept as plain numbers: as objects, those of 1,000 workers cost a garbage collection 0.1 s.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from hpcps.core.config import CapacityConfig
from hpcps.core.events import CapacityEvent, ChangeEvent, Event
from hpcps.errors import DataError
from hpcps.policy.capacity import EARLY_STEPS, RESHAPE_GAP_FRAC, CapacityFit, FitCapacity, TimedStep
from hpcps.policy.change_point import ChangeDecision, DetectChange, LevelState

__all__ = ["Report", "Speeds", "StepHistory"]

Report = Callable[[Event], None]
"""Receives every decision, for the log and the event file."""

KEPT_LINKS = 15
"""The link's busy time is the median of this many steps, so a codec trial or a stall in up to seven does not show."""

SETTLED_STEPS = 8
"""After this many steps without an alarm, the fit counts as validated at the work of the latest step."""

MIN_FITS, FIT_STEPS = 32, 8
"""Fits of many workers are due at the same step. Beyond the first number, they are spread over so many steps."""

RECENT = 5
"""The step time before an alarm is the median of this many steps."""


@dataclass(slots=True)
class _Worker:
    """The speed estimate of one worker."""

    history: StepHistory
    """Timed steps since the last change, oldest first."""
    due: int
    """Steps between the last fit and the next one."""
    fit: CapacityFit | None = None
    """The linear fit; its error is that of a single step."""
    level: LevelState = field(default_factory=LevelState)
    reported_level: float = 0.0
    """Logarithm of the level at the last rebalancing."""
    min_work: float = math.inf
    """The smallest work at which the fit was validated."""
    max_work: float = 0.0
    """The largest such work."""
    last_work: float = 0.0
    """The most recent such work."""
    num_steps: int = 0
    since_fit: int = 0
    link_s: deque[float] = field(default_factory=lambda: deque(maxlen=KEPT_LINKS))
    may_end_early: bool = False
    """Its warm-up ends as soon as a few steps agree."""

    @property
    def measured(self) -> bool:
        return self.fit is not None and self.fit.num_steps > 0


class Speeds:
    """The step-time models of all workers.

    Args:
        config: how speed is measured.
        workers: world ranks of the workers, ascending.
        report: receives an event for every change point.

    Attributes:
        num_changes: first fits and change points so far.

    Raises:
        DataError: priors are given, but not one per worker.
    """

    def __init__(self, config: CapacityConfig, workers: Sequence[int], *, report: Report) -> None:
        self._config = config
        self._report = report
        self._fit = FitCapacity(config)
        self._detect = DetectChange(config)
        kept = max(config.history_steps, config.warmup_steps)
        self._workers = {rank: _Worker(history=StepHistory(kept), due=config.warmup_steps) for rank in workers}
        self._unmeasured = set(self._workers)
        self._spread = math.sqrt(2 * math.log(len(self._workers)))
        self._fits: list[CapacityFit] | None = None
        self.num_changes = 0
        self._max_fits = self._spare_fits = max(MIN_FITS, len(workers) / FIT_STEPS)
        """The fits that all workers may get in one step, and what is left of that budget."""
        self._take_priors()

    @property
    def known(self) -> bool:
        """True once every worker has a model, from a prior or from measurement."""
        return bool(self._config.prior) or self.measured

    @property
    def measured(self) -> bool:
        """True once every worker's model comes from measurement."""
        return not self._unmeasured

    @property
    def fits(self) -> list[CapacityFit]:
        """The fits in rank order, scaled by the current level; workers without a fit are left out.

        ``error_frac`` is the uncertainty of the level. A prior applies until its worker is measured; if other workers
        are already measured, it is converted to their units.
        """
        if self._fits is None:
            unit = self._prior_unit() if self._unmeasured else 1.0
            self._fits = [_current_fit(worker, unit) for worker in self._workers.values() if worker.fit is not None]
        return list(self._fits)

    def fits_in(self, groups: Sequence[Sequence[int]]) -> list[CapacityFit]:
        """The fits, with each group's link time beyond that of the fastest group added to its members' fixed cost.

        Args:
            groups: world ranks of the members of each group. With fewer than two groups, or while any link is
                unknown, the fits cover compute only.
        """
        links = self.link_s
        fits = self.fits
        if len(groups) < 2 or len(links) < len(self._workers):
            return fits
        slowest = [max(links[rank] for rank in group) for group in groups]
        waits = {rank: wait_s for group, wait_s in zip(groups, slowest, strict=True) for rank in group}
        shared = min(waits.values())
        return [fit.delayed(waits[rank] - shared) for rank, fit in zip(self._workers, fits, strict=True)]

    def to_event(
        self, *, caps: tuple[int, ...], s_star: float, memory_bound: tuple[int, ...] = (), memory_gain: float = 1.0
    ) -> CapacityEvent:
        """The event that reports the compute fits, their uncertainty and the link times."""
        fits = self.fits
        links = self.link_s
        return CapacityEvent(
            workers=tuple(self._workers),
            fixed_s=tuple(fit.fixed_s for fit in fits),
            per_sample_s=tuple(fit.per_sample_s for fit in fits),
            error_frac=tuple(fit.error_frac for fit in fits),
            per_sample_error_s=tuple(fit.slope_error_s for fit in fits),
            known_samples=tuple(fit.known for fit in fits),
            most_samples=tuple(worker.max_work for worker in self._workers.values()),
            link_s=tuple(links.get(rank, 0.0) for rank in self._workers),
            caps=caps,
            s_star=s_star,
            memory_bound=memory_bound,
            memory_gain=memory_gain,
        )

    @property
    def noise_frac(self) -> float:
        """The uncertainty of the measured speeds; a smaller predicted gain is not significant.

        The slowest of n equal workers appears slower by about sqrt(2 ln n) standard errors. The error falls with the
        number of steps behind a level.
        """
        worst = max((worker.level.error_frac for worker in self._workers.values() if worker.measured), default=0.0)
        return worst * self._spread

    @property
    def link_s(self) -> dict[int, float]:
        """The running median of each worker's link busy time per step, for the links that are known."""
        return {rank: statistics.median(worker.link_s) for rank, worker in self._workers.items() if worker.link_s}

    def record(
        self,
        rank: int,
        steps: Sequence[TimedStep],
        *,
        link_s: Sequence[float] = (),
        micro_batch: int = 0,
    ) -> bool:
        """Record a worker's report.

        Args:
            rank: world rank of the worker.
            steps: its finished steps.
            link_s: the busy time of its link in each step; empty: unknown.
            micro_batch: its micro-batch size; 0: none. Steps of many micro-batches have little noise.

        Returns:
            True if the local batch sizes should be recomputed. That is the case after a new fit or a change point, if
            the level drifted by more than half the dead band and more than its noise explains, or if a level whose
            noise could hide gains has become more precise.
        """
        worker = self._workers[rank]
        self._fits = None
        worker.link_s.extend(link_s)
        worker.may_end_early = micro_batch > 0 and not self._config.purpose.needs_exact_times
        moved = False
        self._spare_fits = min(self._max_fits, self._spare_fits + len(steps) * self._max_fits / len(self._workers))
        for step in steps:
            worker.num_steps += 1
            if worker.num_steps > self._config.drop_steps and (self._config.rebalance or not worker.measured):
                moved |= self._step(rank, worker, step)
        if moved:
            worker.reported_level = worker.level.level
        return moved

    def note_balanced(self) -> None:
        """Record that the local batch sizes follow the current levels; later drift is measured from them."""
        for worker in self._workers.values():
            worker.reported_level = worker.level.level

    def restart_units(self, steps: Mapping[int, Sequence[TimedStep]]) -> None:
        """Replace the step history after the unit of work has changed, and refit.

        An average sample is one unit before and after, so a line that cannot or must not be refitted stays nearly
        correct.

        Args:
            steps: each worker's recent steps in the new unit, oldest first; only those since its last change are used.
        """
        self._fits = None
        for rank, worker in self._workers.items():
            if not self._config.rebalance and rank not in self._unmeasured:
                continue
            since = list(steps[rank])[-len(worker.history) :] if worker.history else []
            worker.history.replace(since)
            line = self._fit.decide(since, prior=worker.fit)
            if line is not None:
                self._unmeasured.discard(rank)
                worker.level = LevelState.of_fit([each.seconds / line.seconds(each.work) for each in since])
                self._adopt(worker, line, due=self._config.warmup_steps)

    def _step(self, rank: int, worker: _Worker, step: TimedStep) -> bool:
        """Record one step; True if the worker's model has changed."""
        worker.history.append(step)
        worker.since_fit += 1
        fit = worker.fit
        if fit is None or fit.num_steps == 0:
            return self._first_fit(rank, worker)
        before = worker.level
        predicted_s = fit.seconds(step.work)
        decision = self._detect.decide(step.seconds / predicted_s, before, seconds=max(step.seconds, predicted_s))
        worker.level = decision.state
        if decision.changed:
            self.num_changes += 1
            self._change(rank, worker, decision)
            return True
        if not worker.level.may_be_changing:
            if worker.level.num_steps >= SETTLED_STEPS and step.work != worker.last_work:
                worker.min_work, worker.max_work = min(worker.min_work, step.work), max(worker.max_work, step.work)
                worker.last_work = step.work
            if worker.since_fit >= worker.due and self._may_fit() and self._refit(worker, fit):
                return True
        if worker.level.num_steps.bit_length() > before.num_steps.bit_length() and self._hides_gains(before):
            return True
        moved = abs(worker.level.level - worker.reported_level)
        return moved > self._config.dead_band_frac / 2 and moved > worker.level.error_frac * self._spread

    def _may_fit(self) -> bool:
        """Take one fit from the budget; False if it is used up."""
        if self._spare_fits < 1:
            return False
        self._spare_fits -= 1
        return True

    def _hides_gains(self, level: LevelState) -> bool:
        """True if a level was so uncertain that gains above the dead band had to be ignored."""
        return level.error_frac * self._spread > self._config.dead_band_frac

    def _refit(self, worker: _Worker, fit: CapacityFit) -> bool:
        """Refit to the steps since the last change, if there are enough, and double the interval to the next fit."""
        steps = worker.history.steps()
        line = self._fit.decide(steps, prior=fit)
        if line is None:
            return False
        last = steps[-1]
        worker.level = worker.level.after_refit(num_steps=len(steps), last_ratio=last.seconds / line.seconds(last.work))
        self._adopt(worker, line, due=2 * worker.due)
        return True

    def _change(self, rank: int, worker: _Worker, decision: ChangeDecision) -> None:
        """Drop the steps before a change point, unless the alarm only shows a wrong fit at a new batch size."""
        steps = worker.history.steps()
        begin = max(0, len(steps) - decision.num_steps)
        if self._refit_across_sizes(worker, steps, begin):
            return
        if decision.notable:
            self._report(
                ChangeEvent(worker=rank, ratio=decision.ratio, steps=decision.num_steps, reason=decision.reason)
            )
        worker.history.replace(steps[begin:])
        worker.since_fit = 0
        if decision.notable:
            worker.min_work = worker.max_work = worker.last_work = steps[-1].work
        worker.due = min(self._config.warmup_steps, self._config.interval_steps)

    def _refit_across_sizes(self, worker: _Worker, steps: list[TimedStep], begin: int) -> bool:
        """If an alarm coincides with a new batch size, try to adopt the line through both sizes; True if adopted.

        An alarm at a size at which the fit was validated is a real change of speed. The validated range is reset in
        either case, so that a wrong fit cannot make a worker oscillate between two sizes.

        Args:
            worker: the worker.
            steps: its step history.
            begin: index of the first step after the change point.
        """
        if begin == 0:
            return False
        new = _median_step(steps[begin:])
        fit = worker.fit
        assert fit is not None
        known = _median_step(steps[:begin][-RECENT:])
        line = self._fit.bridge(known, new, prior=fit, tolerance_frac=2 * worker.level.sigma)
        if line is None:
            return False
        held = worker.min_work * (1 - RESHAPE_GAP_FRAC) < new.work < worker.max_work / (1 - RESHAPE_GAP_FRAC)
        worker.min_work = worker.max_work = worker.last_work = new.work
        if held:
            return False
        last = steps[-1]
        worker.level = worker.level.after_refit(
            num_steps=len(steps) - begin, last_ratio=last.seconds / line.seconds(last.work)
        )
        self._adopt(worker, line, due=self._config.warmup_steps)
        return True

    def _first_fit(self, rank: int, worker: _Worker) -> bool:
        """Fit a worker's first line if there are enough steps; True on success."""
        if len(worker.history) < (EARLY_STEPS if worker.may_end_early else self._config.warmup_steps):
            return False
        if not self._may_fit():
            return False
        steps = worker.history.steps()
        line = self._fit.decide(steps) or (self._fit.decide_early(steps) if worker.may_end_early else None)
        if line is None:
            return False
        if not self._config.purpose.needs_exact_times:  # a profile states the error instead
            line = self._fit.simplify(line, steps)
        self.num_changes += 1
        self._unmeasured.discard(rank)
        worker.level = LevelState.of_fit([step.seconds / line.seconds(step.work) for step in steps])
        self._adopt(worker, line, due=self._config.warmup_steps)
        return True

    def _adopt(self, worker: _Worker, fit: CapacityFit, *, due: int) -> None:
        if not worker.measured:
            sizes = worker.history.works
            worker.min_work = min(sizes)
            worker.max_work = max(sizes)
            worker.last_work = statistics.fmean(sizes)
        worker.fit = fit
        worker.since_fit = 0
        worker.due = min(due, self._config.interval_steps)

    def _prior_unit(self) -> float:
        """Seconds per sample at a prior speed of 1: the median over the measured workers, or 1 if there are none."""
        speeds = dict(zip(self._workers, self._config.prior, strict=False))
        costs = [
            worker.fit.per_sample_s * math.exp(worker.level.level) * speeds[rank]
            for rank, worker in self._workers.items()
            if rank in speeds and worker.fit is not None and worker.fit.num_steps > 0
        ]
        return statistics.median(costs) if costs else 1.0

    def _take_priors(self) -> None:
        prior = self._config.prior
        if prior and len(prior) != len(self._workers):
            raise DataError(
                f"cannot use capacity.prior: got {len(prior)} speeds, need {len(self._workers)} (one per worker);"
                " give one speed for each worker in rank order"
            )
        for worker, speed in zip(self._workers.values(), prior, strict=False):
            worker.fit = CapacityFit(fixed_s=0.0, per_sample_s=1 / speed, error_frac=1.0, num_steps=0)


def _current_fit(worker: _Worker, unit: float) -> CapacityFit:
    """A worker's fit scaled by its level, or its prior converted to the unit of the measured workers."""
    fit = worker.fit
    assert fit is not None
    if fit.num_steps == 0:
        return fit.scaled(unit, error_frac=fit.error_frac)
    ratio = math.exp(worker.level.level)
    return fit.scaled(ratio, error_frac=worker.level.error_frac, known=worker.last_work)


def _median_step(steps: Sequence[TimedStep]) -> TimedStep:
    """A step with the median work and the median duration."""
    return TimedStep(
        work=statistics.median(step.work for step in steps), seconds=statistics.median(step.seconds for step in steps)
    )


class StepHistory:
    """The last ``max_steps`` steps, oldest first."""

    __slots__ = ("_seconds", "works")

    def __init__(self, max_steps: int) -> None:
        self.works: deque[float] = deque(maxlen=max_steps)
        self._seconds: deque[float] = deque(maxlen=max_steps)

    def __len__(self) -> int:
        return len(self.works)

    def append(self, step: TimedStep) -> None:
        """Add the newest step."""
        self.works.append(step.work)
        self._seconds.append(step.seconds)

    def replace(self, steps: Iterable[TimedStep]) -> None:
        """Keep only these steps."""
        self.works.clear()
        self._seconds.clear()
        for step in steps:
            self.append(step)

    def steps(self) -> list[TimedStep]:
        """Return all steps."""
        return [TimedStep(work=work, seconds=seconds) for work, seconds in zip(self.works, self._seconds, strict=True)]
