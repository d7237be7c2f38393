"""Estimates the largest batch that fits in a worker's memory from the peak usage of its first batches.

The caller measures the peaks. `FitMemory` is for samples of uniform size, `FitPaddedMemory` for shapes that vary.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from hpcps.core.units import format_bytes

__all__ = ["FitMemory", "FitPaddedMemory", "MemoryCap", "PaddedPeak"]

RESERVE_FRAC = 0.1
"""Fraction of memory kept free for fragmentation and variation between batches."""

MIN_GAP_FRAC = 0.2
"""Minimum gap between two batch sizes, as a fraction of the larger; allocator rounding hides smaller gaps."""

_POWERS = (1.0, 1.1, 1.25, 1.5, 1.75, 2.0)
"""Candidate exponents of the width in a sample's memory, from linear layers to attention without a fused kernel."""
_MIN_PEAKS = 4
"""Distinct batch shapes that a fit to the width needs."""
_MIN_RISE_FRAC = 0.05
"""Fraction by which the highest peak must exceed the lowest for such a fit."""
_MIN_CORRELATION = 0.98
"""Correlation that the fit must reach; otherwise the highest power is assumed, without a fixed part."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryCap:
    """The maximum local batch size that fits in memory, and the reason."""

    max_samples: int
    reason: str


class FitMemory:
    """Extrapolate peak memory to 90 % of the available memory.

    The peak is the largest of several lines, such as activations after the forward pass and gradients after the
    backward pass, so a fitted line can underestimate it. It never grows faster than in proportion to the batch size,
    though. That bound limits each extrapolation, and the cap rises as larger batches are measured.
    """

    def decide(self, peaks: Sequence[tuple[int, int]], total_bytes: int) -> MemoryCap | None:
        """Return the cap, or None if no batch has used memory.

        The cap is never below a batch size that has already run.

        Args:
            peaks: batch size and peak bytes of each batch, in any order.
            total_bytes: memory available to this process, above 0.
        """
        peak_by_size: dict[int, int] = {}
        for num_samples, peak_bytes in peaks:
            peak_by_size[num_samples] = max(peak_bytes, peak_by_size.get(num_samples, 0))
        if not any(peak_by_size.values()):
            return None
        smallest = min(peak_by_size)
        largest = max(peak_by_size)
        highest = max(peak_by_size.values())
        usable = (1 - RESERVE_FRAC) * total_bytes
        fits = largest * usable / highest
        how = f"{format_bytes(highest)} for {largest} samples"
        growth = peak_by_size[largest] - peak_by_size[smallest]
        if largest - smallest >= MIN_GAP_FRAC * largest and growth > 0:
            slope = growth / (largest - smallest)
            fixed = max(at - slope * size for size, at in peak_by_size.items())
            fits = min((usable - fixed) / slope, largest * total_bytes / highest)
            how = (
                f"{format_bytes(round(fixed))} plus {format_bytes(round(slope))} per sample, from sizes {smallest}"
                f" to {largest}"
            )
        cap = max(largest, math.floor(fits))
        reason = f"{how}; {format_bytes(total_bytes)} with a {RESERVE_FRAC:.0%} reserve fits {cap}"
        return MemoryCap(max_samples=cap, reason=reason)


class PaddedPeak(NamedTuple):
    """The peak memory of a batch with ``width`` input elements per sample."""

    num_samples: int
    width: float
    peak_bytes: int


class FitPaddedMemory:
    """Find the batch size that fits in 90 % of the available memory even if its samples are as wide as they get.

    The peak is fitted as a fixed part plus a part per sample that grows with a power of the width: 1 for most layers, 2
    for attention without a fused kernel. Without a good fit, all memory is assumed to grow with the square.
    """

    def decide(self, peaks: Sequence[PaddedPeak], total_bytes: int, *, max_width: float, even_size: int) -> MemoryCap:
        """Return the cap. A size that has already run may exceed it, because its batches may have been narrow.

        Args:
            peaks: one or more measured batches.
            total_bytes: memory available to this process.
            max_width: an upper bound on the width of any later batch.
            even_size: the script's own batch size, which is the lowest cap.
        """
        fixed, power = _fit_peaks(peaks)
        top = max(peaks, key=lambda each: each.peak_bytes)
        per_sample = max(1.0, (top.peak_bytes - fixed) / top.num_samples * (max_width / top.width) ** power)
        cap = max(even_size, math.floor(((1 - RESERVE_FRAC) * total_bytes - fixed) / per_sample))
        reason = (
            f"shapes vary: {format_bytes(round(fixed))} plus {format_bytes(round(per_sample))} per sample of up to"
            f" {max_width:,.0f} input elements, in {format_bytes(total_bytes)} with a {RESERVE_FRAC:.0%} reserve; the"
            f" script's own size is {even_size}"
        )
        return MemoryCap(max_samples=cap, reason=reason)


def _fit_peaks(peaks: Sequence[PaddedPeak]) -> tuple[float, float]:
    """Return the fixed bytes and the power of the width."""
    used = [float(each.peak_bytes) for each in peaks]
    fits = [(_MIN_CORRELATION, _POWERS[-1], 0.0)]
    for power in _POWERS:
        sizes = [each.num_samples * each.width**power for each in peaks]
        # Peaks that hardly differ are those of the gradients, below which the activations grow unseen.
        if len(set(sizes)) >= _MIN_PEAKS and max(used) > (1 + _MIN_RISE_FRAC) * min(used):
            fixed = statistics.linear_regression(sizes, used).intercept
            fits.append((round(statistics.correlation(sizes, used), 9), power, fixed))
    _, power, fixed = max(fits)
    return min(max(0.0, fixed), min(used)), power
