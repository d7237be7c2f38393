"""Estimates each worker's speed by fitting a line to its timed steps.

Model: a step with work n (samples, or their cost in units of a mean sample) takes ``fixed_s + per_sample_s * n``
seconds. The fit uses medians instead of least squares, so a minority of outliers cannot move it. The caller times the
steps, drops the first ones and keeps the history. Histories are short, so plain Python is faster than numpy.
"""

from __future__ import annotations

import bisect
import itertools
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace

from hpcps.core.config import CapacityConfig
from hpcps.errors import DataError, PlanError

__all__ = ["EARLY_STEPS", "RESHAPE_GAP_FRAC", "CapacityFit", "FitCapacity", "TimedStep"]

Pairs = Sequence[tuple[float, float]]
Sizes = Sequence[tuple[float, float, int]]
"""The distinct sizes in ascending order, each with its median time and its number of steps."""

CONE_FACTOR = 3.0
"""Steps that are off by more than this factor are excluded from the fit: well above noise, well below a stall."""

MIN_GAP_FRAC = 0.2
"""Minimum gap between two batch sizes that gives a slope, as a fraction of the larger size. With 10 % noise and ten
steps per size, a gap of 0.2 gives the slope to about 30 %. The sizes of a probe are 0.4 apart.
"""

RESHAPE_GAP_FRAC = 0.4
"""Minimum gap that changes the shape of an existing fit; with a smaller gap the fit is only scaled. In a running job
batch sizes change because the worker's speed did, which biases the slope: a 10 % speed change with sizes 0.2 apart puts
the slope off by half.
"""

WIDE_FIXED_SIGMAS = 2.0
"""Standard errors that confirm a first fixed cost, with sizes at least `RESHAPE_GAP_FRAC` apart."""
NARROW_FIXED_SIGMAS = 6.0
"""The same with closer sizes, whose slope may be mostly noise or drift."""

SIGMA_OF_SLOPE = 1.25 * 1.48
"""Standard error of a median slope relative to least squares, times standard deviation over MAD."""

MIN_SLOPE_FRAC = 0.02
"""Lower bound on the slope, as a fraction of the lowest mean cost per sample at any size; keeps the slope above 0. The
mean cost at a local batch size of 1 is a whole step, so a bound based on that would keep the size at 1 forever.
"""

_LATEST_STEPS = 5
"""A worker's latest size is the median work of this many steps, since samples may differ in cost."""

EARLY_STEPS, EARLY_STEP_S, EARLY_ERROR_FRAC = 6, 0.2, 0.03
"""The warm-up may end after this many steps, if each takes at least this long and is this close to the line."""


@dataclass(slots=True, kw_only=True, unsafe_hash=True)
class TimedStep:
    """One timed step of one worker. Never modified; a frozen class would be slower to create.

    Args:
        work: number of samples, or their cost in units of a mean sample; finite and above 0.
        seconds: step time, finite and above 0.

    Raises:
        DataError: the time is out of range.
    """

    work: float
    seconds: float

    def __post_init__(self) -> None:
        if not (self.seconds > 0 and math.isfinite(self.seconds)):
            raise DataError(
                f"cannot use a timed step of work {self.work}: got {self.seconds} s,"
                " need a finite time above 0 s; measure with a monotonic clock"
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class CapacityFit:
    """A worker's fitted step time.

    Args:
        fixed_s: time per step that is independent of the batch size, 0 or more.
        per_sample_s: time per additional sample, above 0.
        error_frac: median relative residual of the steps.
        slope_error_s: standard error of ``per_sample_s``; may exceed it if step times barely depend on the size.
        known: work at which recent steps confirmed the fit.
        num_steps: number of timed steps in the fit; 0 if the fit was specified by hand.

    Raises:
        PlanError: a cost is out of range.
    """

    fixed_s: float
    per_sample_s: float
    error_frac: float = 0.0
    slope_error_s: float = 0.0
    known: float = 0.0
    num_steps: int = 0

    def __post_init__(self) -> None:
        fixed_ok = self.fixed_s >= 0 and math.isfinite(self.fixed_s)
        if not (fixed_ok and self.per_sample_s > 0 and math.isfinite(self.per_sample_s)):
            raise PlanError(
                f"cannot describe a worker's capacity: got {self.fixed_s} s per step and {self.per_sample_s} s"
                " per sample, need finite values, the first 0 or more, the second above 0; correct the fit"
            )

    @property
    def speed(self) -> float:
        """Throughput at large batch sizes, in samples per second."""
        return 1.0 / self.per_sample_s

    def scaled(self, ratio: float, *, error_frac: float, known: float = 0.0) -> CapacityFit:
        """Return the fit of a device that takes ``ratio`` times as long."""
        return CapacityFit(
            fixed_s=self.fixed_s * ratio,
            per_sample_s=self.per_sample_s * ratio,
            error_frac=error_frac,
            slope_error_s=self.slope_error_s * ratio,
            known=known,
            num_steps=self.num_steps,
        )

    def delayed(self, seconds: float) -> CapacityFit:
        """Return the fit with more fixed time per step."""
        return replace(self, fixed_s=self.fixed_s + seconds) if seconds else self

    def seconds(self, work: float) -> float:
        """Predict the step time. A worker without samples skips the step, so zero work takes 0 s."""
        return self.fixed_s + self.per_sample_s * work if work > 0 else 0.0

    def error_s(self, work: float) -> float:
        """Standard error of the prediction due to the slope; it grows with the distance from ``known``."""
        return self.slope_error_s * abs(work - self.known)


class FitCapacity:
    """Fit a worker's step time as a function of its batch size.

    Source: P. K. Sen, J. Am. Stat. Assoc. 63 (1968), the median of pairwise slopes. Each pair of sizes is weighted by
        its gap over the standard error of the difference of its medians.
    """

    def __init__(self, config: CapacityConfig) -> None:
        self._config = config

    def decide(self, steps: Sequence[TimedStep], *, prior: CapacityFit | None = None) -> CapacityFit | None:
        """Fit the line, or return None while there are fewer than ``capacity.warmup_steps`` steps.

        Args:
            steps: timed steps of one worker, in any order.
            prior: the previous fit, which is only rescaled if the sizes are less than ``RESHAPE_GAP_FRAC`` apart.
                Without a prior, ``MIN_GAP_FRAC`` suffices for a slope; below that, the fixed cost is taken as 0.
        """
        return self._fit(steps, prior) if len(steps) >= self._config.warmup_steps else None

    def decide_early(self, steps: Sequence[TimedStep]) -> CapacityFit | None:
        """Fit a first line to fewer steps; None unless they are long, have two sizes and all agree with it."""
        if len(steps) < EARLY_STEPS or min(step.seconds for step in steps) < EARLY_STEP_S:
            return None
        sizes = [step.work for step in steps]
        line = self._fit(steps, None)
        agree = all(abs(step.seconds / line.seconds(step.work) - 1) <= EARLY_ERROR_FRAC for step in steps)
        return line if agree and max(sizes) - min(sizes) >= MIN_GAP_FRAC * max(sizes) else None

    def simplify(self, line: CapacityFit, steps: Sequence[TimedStep]) -> CapacityFit:
        """Drop a first line's fixed cost unless the steps show it clearly.

        The warm-up runs its sizes one after another, so the slope may be mostly noise or drift. A slope that is too
        small moves too many samples after a change of speed, whereas the mean cost errs towards too few. Any fixed cost
        makes the mean cost depend on the size, so it comes from the half of the steps nearest to the latest size.

        Args:
            line: the fit of the steps.
            steps: oldest first.
        """
        works = [step.work for step in steps]
        is_wide = max(works) - min(works) >= RESHAPE_GAP_FRAC * max(works)
        sigmas = WIDE_FIXED_SIGMAS if is_wide else NARROW_FIXED_SIGMAS
        if line.fixed_s >= sigmas * line.slope_error_s * statistics.fmean(works):
            return line
        latest = statistics.median(works[-_LATEST_STEPS:])
        reach = statistics.median(abs(work - latest) for work in works)
        per_sample_s = statistics.median(step.seconds / step.work for step in steps if abs(step.work - latest) <= reach)
        return replace(line, fixed_s=0.0, per_sample_s=per_sample_s, slope_error_s=0.0)

    def _fit(self, steps: Sequence[TimedStep], prior: CapacityFit | None) -> CapacityFit:
        pairs = [(step.work, step.seconds) for step in steps]
        kept = _inside_cone(pairs)
        fixed_s, per_sample_s, is_new = _shape(kept, prior)
        predicted = [fixed_s + per_sample_s * work for work, _ in pairs]
        error_frac = statistics.median([abs(s - at) / at for (_, s), at in zip(pairs, predicted, strict=True)])
        if is_new:
            mean = statistics.fmean([work for work, _ in kept])
            sizes_spread = math.sqrt(sum((work - mean) ** 2 for work, _ in kept))
            slope_error_s = SIGMA_OF_SLOPE * error_frac * statistics.median(predicted) / sizes_spread
        else:
            slope_error_s = prior.slope_error_s * per_sample_s / prior.per_sample_s if prior is not None else 0.0
        return CapacityFit(
            fixed_s=fixed_s,
            per_sample_s=per_sample_s,
            error_frac=error_frac,
            slope_error_s=slope_error_s,
            num_steps=len(steps),
        )

    def bridge(
        self, known: TimedStep, new: TimedStep, *, prior: CapacityFit, tolerance_frac: float
    ) -> CapacityFit | None:
        """Fit a line through a step at a known size and one at a new size; None if no valid line explains both.

        A fit measured near the equal batch size may extrapolate badly. If the sizes are ``RESHAPE_GAP_FRAC`` apart and
        time grows with size, but at most proportionally, the fit is assumed wrong and the device unchanged. Because
        that is uncertain, the slope error also covers the slope of a device whose speed changed.

        Args:
            known: a step at a previously seen size.
            new: a step at the new size.
            prior: the fit that mispredicted it.
            tolerance_frac: relative uncertainty of the new step's time.
        """
        sizes = sorted((known.work, new.work))
        if sizes[1] - sizes[0] < RESHAPE_GAP_FRAC * sizes[1]:
            return None
        grows = known.seconds * new.work / known.work
        stays = known.seconds
        least = min(grows, stays)
        most = max(grows, stays)
        if not least * (1 - tolerance_frac) <= new.seconds <= most * (1 + tolerance_frac):
            return None
        slope = (new.seconds - known.seconds) / (new.work - known.work)
        mean_cost_s = new.seconds / new.work
        per_sample_s = min(max(slope, MIN_SLOPE_FRAC * min(mean_cost_s, known.seconds / known.work)), mean_cost_s)
        paced_s = prior.per_sample_s * new.seconds / prior.seconds(new.work)
        return CapacityFit(
            fixed_s=max(0.0, new.seconds - per_sample_s * new.work),
            per_sample_s=per_sample_s,
            error_frac=tolerance_frac,
            slope_error_s=abs(per_sample_s - paced_s) / 2,
            num_steps=2,
        )


def _inside_cone(steps: Pairs) -> Pairs:
    """Keep the steps that some line of the model explains to within ``CONE_FACTOR``.

    A line with non-negative terms through the median step (n0, t0) lies between the constant t0 and the ray t0 n / n0.
    Time grows with size, so the median time belongs to the median size as long as most steps are inliers.
    """
    works, times_s = zip(*steps, strict=True)
    usual = statistics.median(works)
    usual_s = statistics.median(times_s)
    bounds = {work: (min(1.0, work / usual), CONE_FACTOR * max(1.0, work / usual)) for work in set(works)}
    return [
        (work, s)
        for work, s in steps
        if bounds[work][0] <= s / usual_s * CONE_FACTOR and s / usual_s <= bounds[work][1]
    ]


def _medians_by_size(steps: Pairs) -> Sizes:
    by_size: dict[float, list[float]] = {}
    for work, seconds in steps:
        by_size.setdefault(work, []).append(seconds)
    return [(size, statistics.median(times_s), len(times_s)) for size, times_s in sorted(by_size.items())]


def _shape(steps: Pairs, prior: CapacityFit | None) -> tuple[float, float, bool]:
    """Return the fixed and per-sample time, and whether the slope comes from these steps."""
    sizes = _medians_by_size(steps)
    line = _line(sizes, min_gap_frac=MIN_GAP_FRAC if prior is None else RESHAPE_GAP_FRAC)
    if line is not None:
        return (*line, True)
    if prior is None:
        return 0.0, _mean_cost_s(sizes), False
    scale = _weighted_median([(seconds / prior.seconds(size), count) for size, seconds, count in sizes])
    return prior.fixed_s * scale, prior.per_sample_s * scale, False


def _mean_cost_s(sizes: Sizes) -> float:
    return _weighted_median([(seconds / size, count) for size, seconds, count in sizes])


def _line(sizes: Sizes, *, min_gap_frac: float) -> tuple[float, float] | None:
    """Return the fixed and per-sample time, or None if no two sizes are far enough apart."""
    slopes = [
        ((high_s - low_s) / (high - low), (high - low) / math.sqrt(1.0 / num_low + 1.0 / num_high))
        for (low, low_s, num_low), (high, high_s, num_high) in itertools.combinations(sizes, 2)
        if high - low >= min_gap_frac * high
    ]
    if not slopes:
        return None
    slope = max(_weighted_median(slopes), MIN_SLOPE_FRAC * min(seconds / size for size, seconds, _ in sizes))
    fixed_s = _weighted_median([(seconds - slope * size, count) for size, seconds, count in sizes])
    return (fixed_s, slope) if fixed_s >= 0 else (0.0, _mean_cost_s(sizes))


def _weighted_median(weighted: Pairs) -> float:
    """Return the smallest value with half the weight at or below it; on an exact tie, the mean with the next."""
    values, weights = zip(*sorted(weighted), strict=True)
    reached = list(itertools.accumulate(weights))
    index = bisect.bisect_left(reached, reached[-1] / 2)
    is_tie = reached[index] == reached[-1] / 2 and index + 1 < len(values)
    return float((values[index] + values[index + 1]) / 2 if is_tie else values[index])
