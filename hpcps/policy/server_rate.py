"""Estimates a server's time per byte, with its uncertainty, from periodic load samples.

A load sample is the mean over an interval of steps. Samples of an unchanged server differ by 10 % on a busy host, and
migration needs to know whether two servers differ by more than that.
"""

from __future__ import annotations

import itertools
import math
import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

__all__ = ["ServerSpeed"]

_NUM_SAMPLES = 64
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


@dataclass(kw_only=True, eq=False)
class ServerSpeed:
    """What is known of one server.

    Args:
        byte_s: its estimated time per byte.
        error_frac: the relative standard error of that.
        low_s: the smaller of the two latest samples, as one may reflect a brief stall; 0 with fewer than two.
        high_s: the larger of them; infinite with fewer than two.
        more_byte_s: its time per byte at a higher load than the current one; 0: the same as now.
        step_s: the step time in its latest sample; 0: it has none.
        memory_bytes: free memory; infinite if unknown.
        allowed: it may hold shards.
    """

    byte_s: float
    error_frac: float = 1.0
    low_s: float = 0.0
    high_s: float = math.inf
    more_byte_s: float = 0.0
    step_s: float = 0.0
    memory_bytes: float = math.inf
    allowed: bool = True
    _samples: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=_NUM_SAMPLES))

    def add_sample(self, *, busy_s: float, load: float, step_s: float) -> None:
        """Update the estimates by the means of an interval: busy seconds, bytes and seconds per step, all above 0.

        The estimate is the median of the latest run of consistent samples. If the run began with a change, its oldest
        sample is dropped, because it may span the change.
        """
        self._samples.append((busy_s / load, load))
        rates, loads = zip(*self._samples, strict=True)
        logs = [math.log(rate) for rate in rates]
        noise = _noise(logs)
        newest = logs[-_RATE_SAMPLES:]
        consistent = [logs[-1]]
        for value in reversed(newest[:-1]):
            if abs(value - statistics.median(consistent)) > _CUT * noise * math.sqrt(1 + 1 / len(consistent)):
                break
            consistent.append(value)
        if 1 < len(consistent) < len(newest):
            consistent.pop()
        self.byte_s = math.exp(statistics.median(consistent))
        self.error_frac = noise / math.sqrt(len(consistent)) * (_MEDIAN_ERROR if len(consistent) > 2 else 1.0)
        self.more_byte_s = _rate_at_higher_load(rates, loads)
        self.step_s = step_s
        if len(rates) > 1:
            self.low_s, self.high_s = sorted(rates[-2:])


def _rate_at_higher_load(rates: Sequence[float], loads: Sequence[float]) -> float:
    """Return the time per byte at a higher load than that of the last sample; 0: unknown.

    A CPU quota or a cache can make a server slower as its load grows. Only earlier samples at a higher load show this.
    They are ignored if the server has since been just as slow at the current load, because the load was then not the
    cause. They also expire, later each time the slowdown recurs, because the cause may disappear while the load is low.
    """
    more = [at for at, load in enumerate(loads) if load > _MORE * loads[-1]]
    if len(more) < _MIN_SAMPLES:
        return 0.0
    byte_s = statistics.median(rates[at] for at in more[-_HIGH_LOAD_SAMPLES:])
    since = rates[more[-1] + 1 :]
    num_recurrences = sum(after - before > 1 for before, after in itertools.pairwise(more))
    as_slow = sum(rate * _MORE > byte_s for rate in since)
    return byte_s if len(since) <= _EXPIRY_SAMPLES << num_recurrences and as_slow < _MIN_SAMPLES else 0.0


def _noise(logs: Sequence[float]) -> float:
    """Estimate the standard deviation of a sample's logarithm, robustly against changes of the rate."""
    steps = [abs(after - before) for before, after in itertools.pairwise(logs)]
    prior = [math.sqrt(2) * _NOISE] * _PRIOR_STEPS
    median = statistics.median([*steps, *[_MAD * step for step in prior]])
    most = _CLIP * median / _MAD
    squares = [min(step, most) ** 2 for step in [*steps, *prior]]
    return max(_LEAST_NOISE, math.sqrt(statistics.fmean(squares) / 2))
