"""Estimates a server's time per gradient byte, with its uncertainty, from periodic load samples.

A load sample is the mean over an interval of steps. Samples of an unchanged server differ by 10 % on a busy host, and
shard migration needs to know whether two servers differ by more than that.
"""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

__all__ = ["EstimateRate", "LoadSample", "NUM_LOAD_SAMPLES", "RateEstimate", "RateAtHigherLoad"]

NUM_LOAD_SAMPLES = 64
"""Number of load samples worth keeping; they determine the noise to 10 %."""

_RATE_SAMPLES = 16
"""Number of recent samples in the rate estimate; they reduce the noise to a quarter."""

_NOISE = 0.1
"""Prior for the noise of a sample, as the standard deviation of its logarithm."""
_PRIOR_STEPS = 8
"""Weight of that prior, in differences of consecutive samples."""
_LEAST_NOISE = 0.02
"""Lower bound on the estimated noise, so that steady samples do not make every difference significant."""
_CLIP = 2.0
"""Differences of consecutive samples are clipped to this many standard deviations; larger ones are changes or stalls.
"""
_CUT = 3.0
"""A sample this many standard deviations away from the later ones predates a change."""
_MEDIAN_ERROR = 1.25
"""Standard error of a median relative to that of a mean."""
_MAD = 0.6745
"""Median absolute value of a standard normal variable."""
_MORE = 1.25
"""Factor by which a load, or a time per byte, must be larger to count as different."""
_HIGH_LOAD_SAMPLES = 3
"""Number of recent samples at a higher load that determine the time per byte at that load."""
_MIN_SAMPLES = 2
"""Samples required as evidence, either that a higher load slows the server or that it is just as slow without it."""
_EXPIRY_SAMPLES = 16
"""Samples for which a load-dependent slowdown is remembered; doubles each time the slowdown recurs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadSample:
    """One load sample of a server.

    Args:
        byte_s: mean time per gradient byte in the interval, above 0.
        load: gradient bytes per step, above 0.
    """

    byte_s: float
    load: float


@dataclass(frozen=True, slots=True, kw_only=True)
class RateEstimate:
    """A server's estimated time per byte.

    Args:
        byte_s: the estimate.
        error_frac: its relative standard error.
        low_s: the smaller of the two latest samples; 0 with fewer than two.
        high_s: the larger of them; infinite with fewer than two.
    """

    byte_s: float
    error_frac: float
    low_s: float
    high_s: float


class EstimateRate:
    """Estimate a server's rate from its recent load samples.

    The estimate is the median of the latest run of consistent samples. If the run began with a change, its oldest
    sample is dropped, because it may span the change. A single sample may reflect a brief stall, so the two latest are
    also returned.
    """

    def decide(self, samples: Sequence[float]) -> RateEstimate:
        """Estimate the rate.

        Args:
            samples: mean time per byte in each interval, above 0, newest last; at least one.
        """
        logs = [math.log(sample) for sample in samples]
        noise = _noise(logs)
        newest = logs[-_RATE_SAMPLES:]
        consistent = [logs[-1]]
        for value in reversed(newest[:-1]):
            if abs(value - statistics.median(consistent)) > _CUT * noise * math.sqrt(1 + 1 / len(consistent)):
                break
            consistent.append(value)
        if 1 < len(consistent) < len(newest):
            consistent.pop()
        count = len(consistent)
        error = noise / math.sqrt(count) * (_MEDIAN_ERROR if count > 2 else 1.0)
        known = len(samples) > 1
        return RateEstimate(
            byte_s=math.exp(statistics.median(consistent)),
            error_frac=error,
            low_s=min(samples[-2:]) if known else 0.0,
            high_s=max(samples[-2:]) if known else math.inf,
        )


class RateAtHigherLoad:
    """Estimates a server's time per byte at a higher load than its current one.

    A CPU quota or a cache can make a server slower as its load grows. Only earlier samples at a higher load show this.
    They are ignored if the server has since been just as slow at the current load, because the load was then not the
    cause. They also expire, later each time the slowdown recurs, because the cause may disappear while the load is low.
    """

    def decide(self, samples: Sequence[LoadSample]) -> float:
        """Return the time per byte at a higher load; 0: unknown.

        Args:
            samples: load samples of one server, newest last.
        """
        more = [at for at, sample in enumerate(samples) if sample.load > _MORE * samples[-1].load]
        if len(more) < _MIN_SAMPLES:
            return 0.0
        byte_s = statistics.median(samples[at].byte_s for at in more[-_HIGH_LOAD_SAMPLES:])
        since = samples[more[-1] + 1 :]
        times = 1 + sum(after - before > 1 for before, after in itertools.pairwise(more))
        as_slow = sum(sample.byte_s * _MORE > byte_s for sample in since)
        is_recent = len(since) <= _EXPIRY_SAMPLES * 2 ** (times - 1)
        return byte_s if is_recent and as_slow < _MIN_SAMPLES else 0.0


def _noise(logs: Sequence[float]) -> float:
    """Estimate the standard deviation of a sample's logarithm, robustly against changes of the rate."""
    steps = [abs(after - before) for before, after in itertools.pairwise(logs)]
    prior = [math.sqrt(2) * _NOISE] * _PRIOR_STEPS
    median = statistics.median([*steps, *[_MAD * step for step in prior]])
    most = _CLIP * median / _MAD
    squares = [min(step, most) ** 2 for step in [*steps, *prior]]
    return max(_LEAST_NOISE, math.sqrt(statistics.fmean(squares) / 2))
