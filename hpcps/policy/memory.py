"""Estimates the largest batch that fits in a worker's memory from the peak usage of its first batches.

The caller measures the peaks. The estimate assumes samples of uniform size; it is not used if memory depends on a
sample's content.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from hpcps.core.units import format_bytes

__all__ = ["FitMemory", "MemoryCap"]

RESERVE_FRAC = 0.1
"""Fraction of memory kept free for fragmentation and variation between batches."""

MIN_GAP_FRAC = 0.2
"""Minimum gap between two batch sizes, as a fraction of the larger; allocator rounding hides smaller gaps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryCap:
    """The maximum local batch size that fits in memory, and the reason."""

    max_samples: int
    reason: str


class FitMemory:
    """Fit peak memory linearly to batch size and extrapolate to 90 % of the available memory."""

    def decide(self, peaks: Sequence[tuple[int, int]], total_bytes: int) -> MemoryCap | None:
        """Return the cap, or None if the peaks do not determine one.

        The cap is never below a batch size that has already run.

        Args:
            peaks: batch size and peak bytes of each batch, in any order.
            total_bytes: memory available to this process, above 0.
        """
        if not peaks:
            return None
        peak_by_size: dict[int, int] = {}
        for num_samples, peak_bytes in peaks:
            peak_by_size[num_samples] = max(peak_bytes, peak_by_size.get(num_samples, 0))
        smallest, largest = min(peak_by_size), max(peak_by_size)
        if largest - smallest < MIN_GAP_FRAC * largest:
            return None
        slope = (peak_by_size[largest] - peak_by_size[smallest]) / (largest - smallest)
        if slope <= 0:
            return None
        fixed = max(at - slope * size for size, at in peak_by_size.items())
        usable = (1 - RESERVE_FRAC) * total_bytes
        cap = max(largest, math.floor((usable - fixed) / slope))
        return MemoryCap(
            max_samples=cap,
            reason=f"{format_bytes(round(fixed))} plus {format_bytes(round(slope))} per sample, from sizes {smallest}"
            f" to {largest}; {format_bytes(total_bytes)} with a {RESERVE_FRAC:.0%} reserve fits {cap}",
        )
