"""Keeps the workers' recent steps, and decides when `SpeedFit` fits their speeds again.

A report is only stored. A fit covers all workers at once, and is due once the steps since the last one have lasted far
longer than it takes. The fit covers compute only; link time is tracked separately. This module reads no clock.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np

from hpcps.core.config import CapacityConfig
from hpcps.core.events import CapacityEvent, ChangeEvent, Event
from hpcps.errors import DataError
from hpcps.policy.capacity import MIN_DURATION_S, MIN_STALLS, Floats, History, Lines, SpeedFit, find_stalls

__all__ = ["SURE_STEPS", "Report", "Speeds"]

Report = Callable[[Event], None]
"""Receives every decision, for the log and the event file."""

FIT_GAP_S, FIT_GAP_PER_WORKER_S = 0.05, 0.0005
"""Compute time between two fits, about a hundred times what a fit and a split cost."""
PROMPT_STEPS = 8
"""Each of the first steps gets a fit, because a straggler sets the pace until it is found."""
SURE_STEPS = 4
"""Steps that always give an estimate. Two or three must together outlast a preemption by the OS."""
START_STEPS = 3
"""The first steps, which are slow for many reasons, count until there are this many others."""
KEPT_LINKS = 15
"""A link's busy time is the median of this many steps, so a stall in up to seven does not show."""
STALL_STEPS = 256
"""Number of recent steps whose stalls the cost model sees."""


class Speeds:
    """The step times of all workers. Arrays are in rank order.

    Args:
        config: how speed is measured.
        workers: world ranks of the workers, ascending.
        report: receives an event for every change of speed.

    Attributes:
        fit: the lines of the steps so far.
        num_steps: the fewest steps of a worker at the last fit.
        is_timed: those steps give a first estimate.
        links: the busy time of each worker's link in its recent steps.

    Raises:
        DataError: priors are given, but not one per worker.
    """

    def __init__(self, config: CapacityConfig, workers: Sequence[int], *, report: Report) -> None:
        if config.prior and len(config.prior) != len(workers):
            raise DataError(
                f"cannot use capacity.prior: got {len(config.prior)} speeds, need {len(workers)} (one per worker);"
                " give one speed for each worker in rank order"
            )
        self._config = config
        self._report = report
        self._workers = tuple(workers)
        self._index = {rank: index for index, rank in enumerate(workers)}
        self._steps = History(len(workers), num_kept=max(config.history_steps, config.warmup_steps), width=2)
        self.links = History(len(workers), num_kept=KEPT_LINKS, width=1)
        # A profile states the error of a slope; a run must not follow it.
        self.fit = SpeedFit(len(workers), slope_sigmas=0.0 if config.purpose.stops_script else 2.0)
        self.num_steps = 0
        self.is_timed = False
        self._unfitted_s = 0.0
        self._stalls_s: dict[tuple[int, int], float] = {}
        """By worker index and step."""

    @property
    def measured(self) -> bool:
        """True once the warm-up is over."""
        return self.num_steps >= self._config.settle_steps

    @property
    def known(self) -> bool:
        """True if the warm-up is over, or speeds are given for it."""
        return bool(self._config.prior) or self.measured

    @property
    def lines(self) -> Lines:
        """The lines that batch sizes follow. Given speeds hold for the warm-up, and for a worker without samples."""
        if not self._config.prior:
            return self.fit.lines
        lines, given = self.fit.lines, Lines.of(self._config.prior)
        if not self.measured:
            return given
        is_timed = np.array(self._steps.counts) > 0
        unit_s = np.median((lines.per_sample_s / given.per_sample_s)[is_timed])
        per_sample_s = np.where(is_timed, lines.per_sample_s, unit_s * given.per_sample_s)
        return Lines(lines.fixed_s, per_sample_s, lines.error_frac)

    def record(self, rank: int, timed: Sequence[float], *, link_s: Sequence[float] = ()) -> None:
        """Record a worker's finished steps: the work and the seconds of each in turn, and its link's busy times."""
        if not (min(timed, default=1) > 0 and sum(timed) < math.inf):
            steps = zip(timed[::2], timed[1::2], strict=True)
            timed = [number for step in steps if min(step) > 0 and sum(step) < math.inf for number in step]
        self._steps.add(self._index[rank], timed)
        self.links.add(self._index[rank], link_s)
        self._unfitted_s += sum(timed[1::2])

    def change_unit(self, work: Floats, seconds: Floats, counts: Sequence[int]) -> None:
        """Replace the recent steps by the same ones in a new unit of work, given as `SpeedFit.update` takes them."""
        for index, steps in enumerate(np.stack([work, seconds], axis=-1)):
            num_steps = self._steps.counts[index]
            self._steps.add(index, steps[: counts[index]][::-1].ravel().tolist())
            self._steps.counts[index] = num_steps
        self.fit.overhead[:] = 0.0
        self._unfitted_s = math.inf

    def update(self) -> bool:
        """Fit the lines again if that is due; True if it was."""
        config = self._config
        # With given speeds the workers do not take turns, so some may never get a sample.
        num_steps = min(filter(None, self._steps.counts) if config.prior else self._steps.counts, default=0)
        num_new = num_steps - self.num_steps
        is_prompt = num_steps <= PROMPT_STEPS or self.num_steps < config.settle_steps <= num_steps
        gap_s = FIT_GAP_S + FIT_GAP_PER_WORKER_S * len(self._workers)
        is_due = self._unfitted_s >= gap_s * len(self._workers) or num_new >= (
            1 if is_prompt else config.interval_steps
        )
        # A raised setting announces a start so long that no median would hide it.
        is_start_long = config.drop_steps > CapacityConfig().drop_steps
        num_usable = num_steps - config.drop_steps * is_start_long
        if not is_due or num_usable < 1:
            return False
        work, seconds = self._steps.table()
        counts = np.array(self._steps.counts)
        recent = slice(counts.max() - self.num_steps + 2)
        stalls_s = find_stalls(work[:, recent], seconds[:, recent])
        for index, age in np.argwhere(stalls_s).tolist():
            self._stalls_s[index, int(counts[index]) - 1 - age] = stalls_s[index, age]
        if config.rebalance or not self.measured:
            num_dropped = config.drop_steps if is_start_long else np.clip(counts - START_STEPS, 0, config.drop_steps)
            for change in self.fit.update(work, seconds, counts, num_dropped=num_dropped):
                if self.measured and abs(math.log(change.ratio)) > math.log1p(config.change_frac):
                    reason = f"{change.num_steps} steps took {change.ratio:.3f} times as long as before"
                    rank = self._workers[change.worker]
                    self._report(ChangeEvent(worker=rank, ratio=change.ratio, steps=change.num_steps, reason=reason))
        duration_s = num_usable * self.fit.lines.finish_s(work[:, 0])
        self.is_timed = num_usable >= SURE_STEPS or (num_usable > 1 and duration_s >= MIN_DURATION_S)
        self.num_steps = num_steps
        self._unfitted_s = 0.0
        return True

    def stalls_s(self) -> dict[int, Floats]:
        """By world rank, the time lost in each recent step, which shows who stalls together; empty: too few stalls."""
        begin = max(1, self.num_steps - STALL_STEPS)
        self._stalls_s = {key: seconds for key, seconds in self._stalls_s.items() if key[1] >= begin}
        found = {key: seconds for key, seconds in self._stalls_s.items() if key[1] < self.num_steps}
        if len(found) < MIN_STALLS:
            return {}
        lost_s = np.zeros((len(self._workers), self.num_steps - begin))
        for (index, step), seconds in found.items():
            lost_s[index, step - begin] = seconds
        return dict(zip(self._workers, lost_s, strict=True))

    def to_event(
        self, *, caps: tuple[int, ...], s_star: float, memory_bound: tuple[int, ...] = (), memory_gain: float = 1.0
    ) -> CapacityEvent:
        """The event that reports the lines, their errors and the link times."""
        lines = self.lines
        work = self._steps.table()[0]
        return CapacityEvent(
            workers=self._workers,
            fixed_s=tuple(lines.fixed_s.tolist()),
            per_sample_s=tuple(lines.per_sample_s.tolist()),
            error_frac=tuple(lines.error_frac.tolist()),
            per_sample_error_s=tuple((lines.per_sample_s * self.fit.slope_error_frac).tolist()),
            known_samples=tuple(work[:, :2].mean(axis=1).tolist()),
            most_samples=tuple(work.max(axis=1).tolist()),
            link_s=tuple(self.links.medians().tolist()),
            caps=caps,
            s_star=s_star,
            memory_bound=memory_bound,
            memory_gain=memory_gain,
        )
