"""Splits a global batch into local batch sizes so that all workers finish together.

A step lasts as long as its slowest worker, whose time is a fixed cost plus a cost per sample (`Lines`). Rounded
proportions would ignore the fixed costs and the caps, so `split_batch` finds the exact integers that minimize the
longest time. The lines are noisy, so the sizes in use stay unless the gain exceeds both a dead band and the noise.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from hpcps.core.units import format_seconds
from hpcps.errors import PlanError
from hpcps.policy.capacity import Ints, Lines
from hpcps.policy.shapes import Multiples

__all__ = ["Sizes", "Split", "equal_batch_sizes", "even_within", "smallest_cap", "split_batch", "varied_batch_sizes"]

Sizes = tuple[int, ...]
"""Local batch sizes, in rank order."""

_SORTED_SAMPLES = 256
"""Bisection ends when about this many samples, and one per worker, are left to be sorted by their finish time."""
_VARIED_FRAC = 0.25
"""Where sizes vary on purpose, they differ from equal ones by this fraction."""


@dataclass(frozen=True, slots=True)
class Split:
    """The sizes to use and why; and the predicted step with the best sizes, and with equal ones."""

    counts: Sizes
    reason: str
    best_s: float
    equal_s: float

    @property
    def speedup(self) -> float:
        """S*: the step with equal sizes over that with the best ones; 1 for an empty batch."""
        return self.equal_s / self.best_s if self.best_s > 0 else 1.0


def split_batch(
    lines: Lines,
    total: int,
    *,
    high: Sequence[int],
    least: int = 1,
    multiples: Multiples | None = None,
    current: Sizes = (),
    band_frac: float = 0.0,
) -> Split:
    """Choose the local batch sizes. Equal workers differ by at most 1, and the lower index gets the larger size.

    Args:
        lines: the workers' step times.
        total: global batch size, 0 or more.
        high: maximum size of each worker.
        least: minimum size. It falls for a worker whose maximum is lower, and for all if the batch is too small.
        multiples: the multiples to round the sizes to.
        current: the sizes in use, with the same sum; they stay only if they keep the bounds and the multiples.
        band_frac: the fraction of their step that other sizes must save.

    Raises:
        PlanError: the maxima hold too few samples.
    """
    if sum(high) < total:
        raise PlanError(
            f"cannot place {total} samples on {len(high)} workers: their caps hold {sum(high)}; raise"
            " partition.max_batch_size or partition.caps, or lower the global batch"
        )
    low = np.minimum(high, least if np.minimum(high, least).sum() <= total else total // len(high))
    best = _min_max(lines, total, low=low, high=np.array(high))
    best = multiples.round(lines, best, low=low.tolist(), high=high) if multiples else best
    best_s = lines.finish_s(best)
    equal_s = lines.finish_s(equal_batch_sizes(total, len(high)))
    stays = bool(current) and bool(np.all((low <= current) & np.less_equal(current, high)))
    if stays and multiples and not multiples.may_halve:
        stays = multiples.round(lines, current, low=low.tolist(), high=high) == current
    # The slowest of n equal workers appears slower by about sqrt(2 ln n) standard errors.
    sigmas = 1 + math.sqrt(2 * math.log(len(high)))
    if stays and best_s >= min((1 - band_frac) * lines.finish_s(current), lines.finish_s(current, sigmas=-sigmas)):
        # `SharesEvent` recognizes this case by the word "kept", also in stored events.
        reason = f"sizes kept: a change must gain {band_frac:.1%}, and more than the noise"
        return Split(current, reason, best_s, equal_s)
    reason = f"predicted step {format_seconds(best_s)}, with equal batch sizes {format_seconds(equal_s)}"
    return Split(best, reason, best_s, equal_s)


def smallest_cap(*caps: int) -> int:
    """Return the smallest cap, where 0 means no cap."""
    return min(filter(None, caps), default=0)


def equal_batch_sizes(total: int, num_workers: int) -> Sizes:
    """Split a batch evenly; the first workers take the remainder."""
    size, rest = divmod(total, num_workers)
    return (size + 1,) * rest + (size,) * (num_workers - rest)


def even_within(
    total: int, high: Sequence[int], *, weights: Sequence[float] = (), multiples: Multiples | None = None
) -> Sizes:
    """Split a batch as evenly as the maxima and the multiples allow, or in proportion to positive weights."""
    return split_batch(Lines.of(weights or np.ones(len(high))), total, high=high, multiples=multiples).counts


def varied_batch_sizes(total: int, high: Sequence[int], step: int, *, multiples: Multiples | None = None) -> Sizes:
    """Return the sizes of a step that measures the workers: in turns above and below equal ones, which shows a slope.

    With fewer than two samples per worker, the workers take the remainder in turns.
    """
    turns = np.arange(len(high)) + step
    weights = 1 + _VARIED_FRAC * (-1.0) ** turns if total >= 2 * len(high) else 2 - turns % len(high) / len(high)
    return even_within(total, high, weights=weights.tolist(), multiples=multiples)


def _min_max(lines: Lines, total: int, *, low: Ints, high: Ints) -> Sizes:
    """Return integer sizes within ``low..high`` that sum to ``total`` and minimize the longest time.

    These are the samples that finish first. Bisection on the time brackets the sizes, and the samples between the two
    brackets are sorted. Ties are broken by the line, the smaller size, the larger cap and the lower index, so the
    result does not depend on the order of the workers.
    """
    fixed_s, per_sample_s = lines.fixed_s, lines.per_sample_s
    fewer, more = low, np.maximum(low, np.minimum(high, total))
    early_s, late_s = 0.0, lines.finish_s(more)
    while (more - fewer).sum() > _SORTED_SAMPLES + len(low) and early_s < (middle_s := (early_s + late_s) / 2) < late_s:
        counts = np.floor((middle_s - fixed_s) / per_sample_s).clip(fewer, more).astype(np.int64)
        if counts.sum() <= total:
            early_s, fewer = middle_s, counts
        else:
            late_s, more = middle_s, counts
    extra = more - fewer
    owners = np.repeat(np.arange(len(low)), extra)
    sizes = (more - np.cumsum(extra))[owners] + np.arange(1, len(owners) + 1)
    fixed_s, per_sample_s = fixed_s[owners], per_sample_s[owners]
    order = np.lexsort((-high[owners], sizes, fixed_s, per_sample_s, fixed_s + per_sample_s * sizes))
    return tuple((fewer + np.bincount(owners[order[: total - fewer.sum()]], minlength=len(low))).tolist())
