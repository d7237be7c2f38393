"""Estimates speeds: one robust line per worker through its recent steps, with a test for changes.

A step with work n (samples, or their cost in units of a mean sample) takes ``per_sample_s * (overhead + n)`` seconds.

- The *level*, ``per_sample_s``, is the median over the steps since the last change, so stalls cannot move it.
- The *overhead* starts at 0, because steps of one size cannot show it. Steps of two sizes move it only as far as they
  prove. A split by a line with too little overhead moves too few samples and never too many; the next fit moves more.
- A *change* is found by Page's CUSUM test on the residuals. The steps before it are then left out.

All workers are fitted at once. Arrays have one row per worker, and one column per step with the newest step first.

Source: K. R. Nair and M. P. Shrivastava, Sankhya 6 (1942), the line; E. S. Page, Biometrika 41 (1954), the test.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

__all__ = ["MIN_DURATION_S", "MIN_STALLS", "Change", "Floats", "History", "Ints", "Lines", "SpeedFit", "find_stalls"]

Floats = npt.NDArray[np.float64]
Ints = npt.NDArray[np.int64]
Mask = npt.NDArray[np.bool_]

NOISE_FLOOR = 0.02
"""Lower bound on the relative standard deviation of a step, so that steady steps do not make every shift a change."""
NOISE_STEPS = 5
"""Beyond this many steps, the median of their differences ignores a change, even one that spans a step."""
MEDIAN_ERROR = 1.25
"""Standard error of a median relative to that of a mean."""
MEDIAN_DIFFERENCE = 0.954
"""Median absolute difference of two standard normal variables."""

MIN_GAP_FRAC = 0.2
"""Two sizes give a slope if they differ by this fraction of the larger one. Between closer ones it is mostly drift."""
MIN_SLOPE_FRAC = 0.02
"""The part of a step that is always taken to depend on its size, which keeps the slope above 0."""

ALLOWANCE, THRESHOLD = 1.25, 8.0
"""CUSUM parameters k and h, in standard deviations of a step. By Siegmund's approximation (Sequential Analysis, 1985,
eq. 2.57) normal noise raises a false alarm every 1e9 steps, or every 1e6 if it is underestimated by a fifth.
"""
MIN_DURATION_S = 0.1
"""A shorter slowdown is no change, however many steps it affects: the OS can preempt a process for that long."""

MIN_STALL_FRAC = 0.5
"""A stall adds at least this fraction of a step, and at least `MIN_DURATION_S`."""
MIN_STALLS = 3
"""Counted over all workers. Fewer stalls are chance events and predict nothing."""


@dataclass(frozen=True, slots=True)
class Lines:
    """The step times of some workers.

    Args:
        fixed_s: time per step that is independent of the batch size, 0 or more.
        per_sample_s: time per additional sample, above 0.
        error_frac: relative standard error of a predicted time.
    """

    fixed_s: Floats
    per_sample_s: Floats
    error_frac: Floats

    @classmethod
    def of(cls, speeds: npt.ArrayLike, *, fixed_s: npt.ArrayLike = 0.0) -> Lines:
        """Exact lines for speeds in samples per second."""
        per_sample_s = 1 / np.asarray(speeds, dtype=np.float64)
        zeros = np.zeros_like(per_sample_s)
        return cls(zeros + np.asarray(fixed_s), per_sample_s, zeros)

    def seconds(self, counts: npt.ArrayLike) -> Floats:
        """Predict each worker's step. A worker without samples skips the step."""
        work = np.asarray(counts)
        return np.where(work > 0, self.fixed_s + self.per_sample_s * work, 0.0)

    def finish_s(self, counts: npt.ArrayLike, *, sigmas: float = 0.0) -> float:
        """Predict the slowest worker's step, with so many standard errors added to each line."""
        return float(np.max(self.seconds(counts) * np.exp(sigmas * self.error_frac)))

    def delayed(self, seconds: Floats) -> Lines:
        """Return the lines with more fixed time."""
        return replace(self, fixed_s=self.fixed_s + seconds)


class History:
    """The latest records of each worker, of ``width`` numbers each. Adding some allocates no object.

    Attributes:
        counts: each worker's records so far, including those that are no longer kept.
    """

    def __init__(self, num_workers: int, *, num_kept: int, width: int) -> None:
        self._shape = num_workers, num_kept, width
        self._rows = [array("d", [1.0]) * (num_kept * width) for _ in range(num_workers)]
        self.counts = [0] * num_workers

    def add(self, worker: int, numbers: Sequence[float]) -> None:
        """Add whole records, oldest first."""
        row = self._rows[worker]
        row.extend(numbers)
        del row[: len(numbers)]
        self.counts[worker] += len(numbers) // self._shape[2]

    def table(self) -> Floats:
        """Return the records, shape [width, workers, records], newest first. Those beyond a worker's count are 1."""
        records = np.frombuffer(b"".join(self._rows)).reshape(self._shape)
        return records[:, ::-1][:, : max(3, max(self.counts))].transpose(2, 0, 1).copy()

    def medians(self) -> Floats:
        """Return the median of each worker's first number; 0 without records."""
        values = self.table()[0]
        return _median(values, _newest(values, np.array(self.counts)))


@dataclass(frozen=True, slots=True)
class Change:
    """A worker's last ``num_steps`` steps took ``ratio`` times as long as its line predicted."""

    worker: int
    ratio: float
    num_steps: int


class SpeedFit:
    """The lines of all workers.

    Args:
        num_workers: their number.
        slope_sigmas: a line keeps its slope while that is within so many standard errors of the measured one.
        change_steps: the fewest steps that make a change, however far off they are; fewer are stalls.
        first_noise_frac: bounds the noise in the test while there are so few steps that a change would pass for it.

    Attributes:
        lines: the latest fit.
        overhead: each worker's fixed time, in samples.
        slope_error_frac: relative standard error of the last slope that was measured; 0: none was.
        noise_frac: relative standard deviation of a step.
    """

    def __init__(
        self, num_workers: int, *, slope_sigmas: float = 2.0, change_steps: int = 3, first_noise_frac: float = np.inf
    ) -> None:
        self._first_noise_frac = first_noise_frac
        self._max_score = ALLOWANCE + 1.05 * THRESHOLD / change_steps
        self._slope_sigmas = slope_sigmas
        self.lines = Lines.of(np.ones(num_workers))
        self.overhead, self.slope_error_frac, self.noise_frac = np.zeros((3, num_workers))
        self._num_old, self._num_seen = np.zeros((2, num_workers), dtype=np.int64)
        """Each worker's steps before its last change, and those up to the last fit."""

    def update(self, work: Floats, seconds: Floats, counts: Ints, *, num_dropped: Ints | int = 0) -> list[Change]:
        """Fit the lines again, and return the changes since the last fit.

        Args:
            work: of each step, above 0.
            seconds: the time of each step, above 0.
            counts: each worker's steps so far; the newest of them are in the arrays.
            num_dropped: its first steps that are left out.
        """
        old_logs = np.log(seconds / (self.overhead[:, None] + work))
        sigma = self._measure_noise(old_logs, counts - np.maximum(1, num_dropped))
        num_kept = np.minimum(work.shape[1], counts - np.maximum(self._num_old, num_dropped))
        kept = _newest(work, num_kept)
        # The slope comes first: a step that some line through the others explains is no change of speed.
        overhead = self._fit_overhead(work, seconds, kept)
        logs = old_logs if (overhead == self.overhead).all() else np.log(seconds / (overhead[:, None] + work))
        tested = _newest(work, np.minimum(counts - self._num_seen, num_kept // 2))
        shifts = (logs - _median(logs, kept & ~tested)[:, None]) * kept
        runs = np.zeros_like(counts)
        bounded = np.minimum(sigma, np.where(counts <= NOISE_STEPS, self._first_noise_frac, np.inf))
        odd = np.abs(shifts[:, 0]) > ALLOWANCE * bounded
        scores = np.clip(shifts[odd] / bounded[odd, None], -self._max_score, self._max_score)
        runs[odd] = _changed_steps(scores, seconds[odd] * np.maximum(1, np.exp(-shifts[odd])))
        self._num_old = np.where(runs, counts - runs, self._num_old)
        self._num_seen = counts
        self.overhead = np.where(runs, self.overhead, overhead)
        num_kept = np.where(runs, runs, num_kept)
        logs[runs > 0] = old_logs[runs > 0]
        level = np.exp(_median(logs, _newest(work, num_kept)))
        error_frac = MEDIAN_ERROR * np.where(runs, bounded, sigma) / np.sqrt(np.maximum(1, num_kept))
        self.lines = Lines(level * self.overhead, level, error_frac)
        return [Change(at, float(np.exp(np.median(shifts[at, :n]))), n) for at, n in enumerate(runs.tolist()) if n]

    def _measure_noise(self, logs: Floats, num_steps: Ints) -> Floats:
        """Estimate the noise from the differences of consecutive steps, which ignore changes; return a bound on it.

        A few steps may agree by chance, so no worker is taken to be steadier than the median worker.
        """
        gaps = np.abs(np.diff(logs))
        self.noise_frac = _median(gaps, _newest(gaps, num_steps - 1)) / MEDIAN_DIFFERENCE
        self.noise_frac = np.maximum(self.noise_frac, np.median(self.noise_frac))
        sigma: Floats = self.noise_frac * (1 + 1 / np.sqrt(np.maximum(1, np.minimum(num_steps - 1, gaps.shape[1]))))
        return np.maximum(NOISE_FLOOR, sigma)

    def _fit_overhead(self, work: Floats, seconds: Floats, kept: Mask) -> Floats:
        """Move each slope towards that through the medians of the smaller and of the larger steps."""
        overhead = self.overhead.copy()
        most = work.max(axis=1, where=kept, initial=0.0)
        rows = np.flatnonzero(work.min(axis=1, where=kept, initial=np.inf) <= (1 - MIN_GAP_FRAC) * most)
        if not len(rows):
            return overhead
        work, seconds, kept = work[rows], seconds[rows], kept[rows]
        large = kept & (work > work.mean(axis=1, where=kept, keepdims=True))
        small = kept & ~large
        low, low_s, high, high_s = (_median(each, half) for half in (small, large) for each in (work, seconds))
        num_low, num_high = small.sum(axis=1), large.sum(axis=1)
        # Slopes are relative to the mean time per sample at the larger size: 1 without overhead, 0 with nothing else.
        gap = np.maximum(1 - low / high, 1e-9)
        slope = (1 - low_s / high_s) / gap
        error = MEDIAN_ERROR * self.noise_frac[rows] * np.sqrt(1 / num_low + 1 / num_high) / gap
        margin = self._slope_sigmas * error
        chosen = np.clip(high / (overhead[rows] + high), slope - margin, slope + margin).clip(MIN_SLOPE_FRAC, 1.0)
        # Larger steps that are clearly shorter show a change of speed.
        is_shown = (gap >= MIN_GAP_FRAC) & (np.minimum(num_low, num_high) >= 2) & (slope + 2 * error > -MIN_SLOPE_FRAC)
        overhead[rows[is_shown]] = (high / chosen - high)[is_shown]
        self.slope_error_frac[rows[is_shown]] = (error / chosen)[is_shown]
        return overhead


def _changed_steps(scores: Floats, seconds: Floats) -> Ints:
    """Return how many of each worker's newest steps belong to a change; 0: none.

    Summed from the newest step backwards, the CUSUM is largest at the step with which the change began.
    """
    evidence = scores * np.sign(scores[:, :1]) - ALLOWANCE
    sums = np.cumsum(evidence, axis=1)
    sums *= np.logical_and.accumulate(sums > 0, axis=1)
    runs = sums.argmax(axis=1) + 1
    duration_s = seconds.sum(axis=1, where=_newest(seconds, runs) & (evidence > 0))
    return np.where((sums.max(axis=1) >= THRESHOLD) & (duration_s >= MIN_DURATION_S), runs, 0)


def find_stalls(work: Floats, seconds: Floats) -> Floats:
    """Return the time that each step lost in a stall; 0 for the first and the last column.

    A stall is a step that takes far longer than the one before and the one after it, even allowing for its size.
    Balancing cannot remove it, but smaller groups limit the number of workers that wait for it.
    """
    before_s, after_s = (seconds[:, at] * np.maximum(1, work[:, 1:-1] / work[:, at]) for at in np.s_[:-2, 2:])
    usual_s = np.maximum(before_s, after_s)
    lost_s = seconds[:, 1:-1] - usual_s
    stalls_s = np.zeros_like(seconds)
    stalls_s[:, 1:-1] = lost_s * (lost_s > np.maximum(MIN_DURATION_S, MIN_STALL_FRAC * usual_s))
    return stalls_s


def _newest(like: Floats, counts: Ints) -> Mask:
    return np.arange(like.shape[1]) < counts[:, None]


def _median(values: Floats, mask: Mask) -> Floats:
    """Return the median of each row's chosen values; 0 without any. Of two it is the lower: accidents only add time."""
    counts = mask.sum(axis=1)
    ordered = np.sort(np.where(mask, values, np.inf))
    return np.asarray(ordered.sum(axis=1, where=np.arange(values.shape[1]) == (counts[:, None] - 1) // 2))
