"""Estimates the workers' speeds from their first few steps, long before `capacity` can fit a line.

A straggler would otherwise set the pace for the whole warm-up. The estimate is each worker's median time per sample in
its latest steps, and comes with the gain that noise alone could explain. All time is taken as time per sample, because
steps of one size cannot show a fixed cost. Where a step has one, a split by these speeds moves too few samples and
never too many, and the estimate at the new sizes moves more.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from hpcps.policy.capacity import CapacityFit, TimedStep
from hpcps.policy.change_point import MIN_DURATION_S

__all__ = ["KEPT_STEPS", "MIN_STEPS", "SURE_STEPS", "EarlySpeeds", "estimate_early"]

MIN_STEPS = 2
"""The first step of a job is slow for many reasons, so it never decides alone."""
SURE_STEPS = 4
"""Steps that always suffice. Fewer must together outlast a preemption by the OS (`MIN_DURATION_S`), and never suffice
where a wrong split would cost a compilation.
"""
KEPT_STEPS = 5
"""Recent steps per worker in the estimate."""
CLEAR_GAIN_FRAC = 0.5
"""Divided by the number of steps, the smallest clear gain: for two workers, speeds of 1.7:1 after two steps, and of
1.2:1 after five.
"""
NOISE_SIGMAS = 2.0
"""Margin over the difference that noise alone is expected to cause."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EarlySpeeds:
    """A provisional estimate for all workers.

    Args:
        fits: the workers' fits in rank order, without a fixed cost.
        num_steps: the fewest steps behind one of them.
        noise_frac: a smaller predicted gain may be noise.
    """

    fits: tuple[CapacityFit, ...]
    num_steps: int
    noise_frac: float

    @property
    def clear_gain_frac(self) -> float:
        """The predicted gain that justifies leaving equal sizes."""
        return max(self.noise_frac, CLEAR_GAIN_FRAC / self.num_steps)


def estimate_early(steps: Sequence[Sequence[TimedStep]], *, is_bound: bool = False) -> EarlySpeeds | None:
    """Return the speeds that each worker's recent steps show; None while some worker has too few.

    Start-up and stalls only lengthen a step, so speed and noise both come from the faster half of the steps.

    Args:
        steps: the recent steps of each worker.
        is_bound: an upper bound on the step times is enough, which a single step gives.
    """
    num_steps = min(map(len, steps))
    if not num_steps or not (is_bound or _are_enough(steps, num_steps)):
        return None
    costs_s = [[step.seconds / step.work for step in own] for own in steps]
    fits = tuple(CapacityFit(fixed_s=0.0, per_sample_s=statistics.median_low(own)) for own in costs_s)
    sigma = statistics.fmean(1 - min(own) / fit.per_sample_s for own, fit in zip(costs_s, fits, strict=True))
    # The slowest of n equal workers appears slower by about sqrt(2 ln n) standard errors.
    noise_frac = NOISE_SIGMAS * sigma * math.sqrt(2 * math.log(len(steps)) / num_steps)
    return EarlySpeeds(fits=fits, num_steps=num_steps, noise_frac=noise_frac)


def _are_enough(steps: Sequence[Sequence[TimedStep]], num_steps: int) -> bool:
    duration_s = num_steps * max(min(step.seconds for step in own) for own in steps)
    return num_steps >= SURE_STEPS or (num_steps >= MIN_STEPS and duration_s >= MIN_DURATION_S)
