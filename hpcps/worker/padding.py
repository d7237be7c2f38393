"""Statistics of batches whose shapes vary, as with dynamic padding. Reads no clock.

A batch's *width* is the number of its input elements per sample, padding included.
"""

from __future__ import annotations

import math
import statistics
from collections import Counter, deque
from collections.abc import Sequence

__all__ = ["PaddedTime", "Widths"]

_TAIL_DEVIATIONS = 6.0
"""With lognormal lengths, the longest of a million samples is 5.7 standard deviations above the mean batch of 8."""

_PRIOR_DEVIATION = 0.4
"""Prior standard deviation of the log width. It counts as two batches, as the first ones may be alike by chance."""

_NUM_TOP_WIDTHS = 4
_MIN_TRUNCATED = 5
"""Batches of the largest width that show a truncation, if they also outnumber those of the next widths together."""

_MIN_LOG_GAP = 0.05
"""Two widths that differ by less say nothing about the time that width costs."""

_NUM_COMMON = 32
_NUM_RECENT = 128
"""Between these numbers of batches, the usual width moves from the common one to the mean of the recent ones."""

_PRIOR_BATCHES = 8
"""The mean width of a batch size starts as that of all sizes, with the weight of this many batches."""


class Widths:
    """The widths so far, and the largest that is to be expected.

    Attributes:
        vary: two batches of one size have differed. Sizes are not compared, since an input may not be per sample.
    """

    def __init__(self) -> None:
        self.vary = False
        self._first: dict[int, float] = {}
        self._top: Counter[float] = Counter()
        self._count = 0
        self._log_sum = 0.0
        self._log_squares = 0.0

    def add(self, num_samples: int, width: float) -> None:
        """Record a batch."""
        self.vary |= self._first.setdefault(num_samples, width) != width
        self._top[width] += 1
        if len(self._top) > _NUM_TOP_WIDTHS:
            del self._top[min(self._top)]
        self._count += 1
        self._log_sum += math.log(width)
        self._log_squares += math.log(width) ** 2

    def bound(self) -> float:
        """Return a width that no later batch is likely to exceed."""
        widest = max(self._top)
        num_widest = self._top[widest]
        is_common = num_widest >= _MIN_TRUNCATED and 2 * num_widest > self._top.total()
        if is_common and len(self._top) == _NUM_TOP_WIDTHS:
            return widest
        mean = self._log_sum / self._count
        variance = (self._log_squares - self._count * mean**2 + 2 * _PRIOR_DEVIATION**2) / (self._count + 1)
        num_deviations = _TAIL_DEVIATIONS * (1 + 1 / math.sqrt(self._count))  # the deviation is an estimate too
        return max(widest, math.exp(mean + num_deviations * math.sqrt(variance)))


class PaddedTime:
    """Converts the time of a batch to that of a batch of the usual width, so that long samples are no slow device.

    Time is taken to follow a power of the width. The exponent comes from consecutive batches of one size, so a change
    of speed spoils only one pair. The usual width depends on the size, because a larger batch has more padding.

    The mean of a few widths differs between workers and moves with each batch, which would look like a difference in
    speed or like a fixed time per step. So all workers begin with one constant width.
    """

    def __init__(self) -> None:
        self._common_width = 0.0
        self._recent: deque[tuple[int, float, float]] = deque(maxlen=_NUM_RECENT)
        self._exponents: deque[float] = deque([1.0, 1.0], maxlen=_NUM_RECENT)
        self._varies = False

    def begin(self, sizes: Sequence[float], num_elems: Sequence[float]) -> None:
        """Take the common width from the samples and input elements of each worker's first step."""
        self._common_width = sum(num_elems) / max(1.0, sum(sizes))
        self._varies |= len(set(sizes)) == 1 and len(set(num_elems)) > 1

    def usual_s(self, num_samples: int, width: float, *, seconds: float) -> float:
        """Record a batch, and return its time at the usual width of its size."""
        if self._recent and self._recent[-1][0] == num_samples:
            _, last_width, last_s = self._recent[-1]
            self._varies |= width != last_width
            gap = math.log(width / last_width)
            if abs(gap) >= _MIN_LOG_GAP and min(seconds, last_s) > 0:
                self._exponents.append(math.log(seconds / last_s) / gap)
        self._recent.append((num_samples, width, seconds))
        if not self._varies:
            return seconds
        overall = sum(each for _, each, _ in self._recent) / len(self._recent)
        alike = [each for size, each, _ in self._recent if 4 * abs(size - num_samples) <= num_samples]
        usual = (sum(alike) + _PRIOR_BATCHES * overall) / (len(alike) + _PRIOR_BATCHES)
        if self._common_width:
            own_frac = max(0, len(self._recent) - _NUM_COMMON) / (_NUM_RECENT - _NUM_COMMON)
            usual = own_frac * usual + (1 - own_frac) * self._common_width
        return seconds * math.pow(usual / width, min(2.0, max(0.0, statistics.median(self._exponents))))
