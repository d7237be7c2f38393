"""Splits a global batch into local batch sizes so that all workers finish together.

A step lasts as long as its slowest worker, whose time is a fixed cost plus a cost per sample (`CapacityFit`). Rounded
proportions would ignore the fixed costs and the caps, so `Partition` finds the exact integers that minimize the longest
time: it bisects on that time, and assigns the last few samples greedily. The fits are noisy, so the sizes change only
if the gain exceeds a dead band even with the fits off by `SLOPE_SIGMAS` standard errors. The result is only as good as
these lines, whose error grows with the distance from the measured sizes.

Unequal batch sizes cost a DDP script more than the compute time that the fits predict (`uneven_cost_frac`).
Its workers then exchange rows in every step, while a job with equal sizes skips that. Short steps on equal devices
would otherwise follow the noise of their host, and lose more than they gain.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np
import numpy.typing as npt

from hpcps.core.config import PartitionConfig
from hpcps.core.units import format_seconds
from hpcps.errors import PlanError
from hpcps.policy.capacity import CapacityFit
from hpcps.policy.shapes import Multiples, finish_s

__all__ = [
    "BatchSizes",
    "Partition",
    "equal_batch_sizes",
    "even_within",
    "smallest_cap",
    "uneven_cost_frac",
    "upper_bounds",
    "warmup_batch_sizes",
]

Ints = npt.NDArray[np.int64]

MAX_HALVINGS = 1200
"""Upper bound on bisection steps; more than a double has exponents and mantissa bits."""

SLOPE_SIGMAS = 2.0
"""Uncertainty allowed for in the per-sample cost, in standard errors. A gain must survive it, so workers whose step
time hardly depends on the batch size stay equal.
"""

CLEAR_GAIN_FRAC = 0.25
"""From this expected gain over equal sizes on, uncertainty alone does not bring a job back to them. A straggler with
few samples always has an uncertain cost per sample, and equal sizes would stall the job until that is measured again.
"""

WARMUP_SHIFT_DIVISOR = 4
"""Where the warm-up varies the sizes on purpose, as in a probe, they differ from equal by one part in this many."""

_UNIFORM = CapacityFit(fixed_s=0.0, per_sample_s=1.0)
"""A fit under which the best split is the most even one."""
_COST_S = 0.002
"""Per step. Measured as uneven minus even steps in ``tests/bench/real.py --cases short-equal``."""
_MAX_FRAC = 0.1
"""A clear straggler is relieved however short the steps are."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchSizes:
    """The local batch size of each worker.

    Args:
        counts: local batch sizes, in the order of the fits.
        finish_s: predicted finish time of the slowest worker.
        best_s: finish time of the best split within the bounds; lower if the current split was kept.
        equal_s: finish time with equal batch sizes.
        reason: why these sizes were chosen.
        is_undecided: another split may be better, but more steps at different sizes are needed to confirm it.
    """

    counts: tuple[int, ...]
    finish_s: float
    best_s: float
    equal_s: float
    reason: str
    is_undecided: bool = False

    @property
    def speedup(self) -> float:
        """S*: finish time of the equal split over that of the best split; 1 for an empty batch."""
        return self.equal_s / self.best_s if self.best_s > 0 else 1.0


class Partition:
    """Split a batch over workers so that the slowest finishes as early as possible.

    Args:
        config: minimum and maximum local batch size.
    """

    def __init__(self, config: PartitionConfig) -> None:
        self._config = config

    def decide(
        self,
        fits: Sequence[CapacityFit],
        total: int,
        *,
        current: Sequence[int] | None = None,
        caps: Sequence[int] = (),
        least: int = 0,
        dead_band_frac: float = 0.0,
        multiples: Multiples | None = None,
    ) -> BatchSizes:
        """Choose the local batch sizes. Equal workers differ by at most 1, and the lower index gets the larger size.

        Args:
            fits: step time model of each worker.
            total: global batch size, 0 or more.
            current: sizes in use, one per worker, with the same sum; kept within the dead band.
            caps: maximum size per worker, 0: none; empty: no caps. ``partition.max_batch_size`` also applies.
            least: minimum size that the model needs. ``partition.min_batch_size`` also applies.
            dead_band_frac: the sizes are kept if the worst-case gain is below this fraction of the finish time.
            multiples: the multiples to round the sizes to; current sizes that could be rounded are not kept.

        Returns:
            Sizes in the order of ``fits``; they sum to ``total``.

        Raises:
            PlanError: the caps hold too few samples, or are not one per worker.
        """
        high = upper_bounds(total, len(fits), max_batch_size=self._config.max_batch_size, caps=caps)
        low, note = self._lower_bounds(total, high, least)

        def is_legal(counts: Sequence[int]) -> bool:
            return all(least <= count <= most for least, count, most in zip(low, counts, high, strict=True))

        def rounded(counts: Sequence[int], by: Sequence[CapacityFit] = fits) -> tuple[int, ...]:
            return multiples.round(by, counts, low=low, high=high) if multiples and is_legal(counts) else tuple(counts)

        counts = rounded(_min_max(fits, total, low=low, high=high))
        best_s = finish_s(fits, counts)
        equal = equal_batch_sizes(total, len(fits))
        equal_s = finish_s(fits, equal)
        sizes = partial(BatchSizes, best_s=best_s, equal_s=equal_s)
        reason = f"predicted step {format_seconds(best_s)}, with equal batch sizes {format_seconds(equal_s)}{note}"
        if current is None:
            return sizes(counts=counts, finish_s=best_s, reason=reason)

        def saved(over: Sequence[int], sigmas: float) -> float:
            """Return the fraction of time that the best split saves over another if the fits are off by ``sigmas``."""
            before_s = finish_s(fits, over, sigmas=-sigmas)
            return 1 - finish_s(fits, counts, sigmas=sigmas) / before_s if before_s > 0 else 0.0

        even = rounded(equal, [_UNIFORM] * len(fits))
        current = even if tuple(current) == equal else tuple(current)
        part = 1.0 if current == even else 0.5  # hysteresis against returning to equal sizes
        gain = saved(even, part * SLOPE_SIGMAS)
        is_clear = current != even and saved(even, 0.0) >= CLEAR_GAIN_FRAC
        if is_legal(even) and gain < part * dead_band_frac and not is_clear:
            why = f"equal batch sizes: allowing for noise, other sizes would gain {max(gain, 0):.1%}"
            why += f", and a change needs {part * dead_band_frac:.1%}{note}"
            is_undecided = saved(even, -SLOPE_SIGMAS) > dead_band_frac
            return sizes(counts=even, finish_s=finish_s(fits, even), reason=why, is_undecided=is_undecided)
        gain = saved(current, SLOPE_SIGMAS)
        legal = is_legal(current) and (multiples is None or multiples.may_halve or rounded(current) == current)
        if legal and (gain <= 0 or gain < dead_band_frac):
            # `SharesEvent` recognizes this case by the word "kept", also in stored events.
            kept = f"sizes kept: a change is sure to gain {max(gain, 0):.1%}, and needs {dead_band_frac:.1%}{note}"
            return sizes(counts=current, finish_s=finish_s(fits, current), reason=kept)
        why = f"{gain:.1%} shorter than with the previous sizes" if legal else "the current sizes are out of bounds"
        return sizes(counts=counts, finish_s=best_s, reason=f"{reason}; {why}")

    def _lower_bounds(self, total: int, high: Sequence[int], least: int) -> tuple[list[int], str]:
        """Return each worker's minimum size, and a note if the minimum had to be lowered."""
        wanted = max(self._config.min_batch_size, least)
        low = [min(wanted, most) for most in high]
        if sum(low) <= total:
            return low, ""
        possible = total // len(high)
        note = f"; minimum lowered from {wanted} to {possible}: {total} samples, {len(high)} workers"
        return [min(possible, most) for most in high], note


def upper_bounds(total: int, num_workers: int, *, max_batch_size: int = 0, caps: Sequence[int] = ()) -> list[int]:
    """Return each worker's maximum size: the smaller of the global and its own cap, or ``total`` without either.

    Raises:
        PlanError: there is not one cap per worker, or the caps hold fewer than ``total`` samples.
    """
    if caps and len(caps) != num_workers:
        raise PlanError(
            f"cannot use batch size caps: got {len(caps)}, need {num_workers} (one per worker); give one number for"
            " each worker in rank order, 0 for no cap"
        )
    own = caps or [0] * num_workers
    high = [smallest_cap(max_batch_size, each) or total for each in own]
    if sum(high) < total:
        listed = ", ".join(str(most) for most in high[:8]) + (", ..." if len(high) > 8 else "")
        raise PlanError(
            f"cannot place {total} samples on {num_workers} workers: caps of"
            f" {high[0] if len(set(high)) == 1 else listed} samples hold {sum(high)}, need {total};"
            f" raise partition.max_batch_size{' or partition.caps' if caps else ''} or lower the global batch"
        )
    return high


def smallest_cap(*caps: int) -> int:
    """Return the smallest cap, where 0 means no cap."""
    return min((cap for cap in caps if cap), default=0)


def equal_batch_sizes(total: int, num_workers: int) -> tuple[int, ...]:
    """Split a batch evenly; the first workers take the remainder."""
    size, rest = divmod(total, num_workers)
    return tuple(size + (worker < rest) for worker in range(num_workers))


def even_within(
    total: int, high: Sequence[int], *, weights: Sequence[int] = (), multiples: Multiples | None = None
) -> tuple[int, ...]:
    """Split a batch as evenly as the bounds and the multiples allow, or in proportion to positive weights."""
    fits = [CapacityFit(fixed_s=0.0, per_sample_s=1 / weight) for weight in weights] or [_UNIFORM] * len(high)
    counts = _min_max(fits, total, low=[0] * len(high), high=high)
    return multiples.round(fits, counts, low=[min(1, n) for n in counts], high=high) if multiples else counts


def warmup_batch_sizes(
    total: int, num_workers: int, step: int, *, caps: Sequence[int] = (), multiples: Multiples | None = None
) -> tuple[int, ...]:
    """Return the local batch sizes of a probe's step: nearly equal, but varied so that a slope can be fitted.

    Neighbors exchange a quarter of their batch, which preserves the sum. With an odd number of workers, the last three
    rotate through larger, smaller and equal sizes:

        step     0      1      2          workers 0 and 1 are a pair; 2, 3 and 4 rotate
        larger   0, 2   1, 3   0, 4
        smaller  1, 3   0, 4   1, 2
        equal    4      2      3

    A cap limits the increase, so a worker at its cap only decreases. With fewer than two samples per worker, the
    remainder rotates instead. With fewer than one, some workers get no sample.

    Args:
        total: global batch size, 0 or more.
        num_workers: the number of workers, at least 1.
        step: step number, from 0.
        caps: maximum size per worker, 0: none; empty: no caps. The other workers take the excess.
        multiples: neighbors exchange whole multiples where both keep samples; otherwise, if strict, nothing.

    Raises:
        PlanError: the caps are too small or not one per worker.
    """
    high = upper_bounds(total, num_workers, caps=caps)
    counts = list(even_within(total, high, multiples=multiples))
    if total < 2 * num_workers:
        turn = step % num_workers
        turned = counts[turn:] + counts[:turn]
        return tuple(turned if all(n <= most for n, most in zip(turned, high, strict=True)) else counts)
    for first in range(0, num_workers - 1, 2):
        team = num_workers - first if num_workers - first == 3 else 2
        members = counts[first : first + team]
        up = first + step % team
        down = first + (step + 1) % team
        shift = min(-(-min(members) // WARMUP_SHIFT_DIVISOR), high[up] - counts[up], counts[down])
        if multiples is not None:
            unit = math.lcm(multiples.sizes[up], multiples.sizes[down])
            units = min(-(-shift // unit), min(high[up] - counts[up], counts[down] - 1) // unit)
            shift = max(0, units) * unit or (0 if multiples.is_strict else shift)
        counts[up] += shift
        counts[down] -= shift
    return tuple(counts)


def _min_max(fits: Sequence[CapacityFit], total: int, *, low: Sequence[int], high: Sequence[int]) -> tuple[int, ...]:
    """Return integer sizes within ``low..high`` that sum to ``total`` and minimize the largest time.

    Bisect on time until the samples that fit within the lower bound fall short by at most one per worker, then assign
    the rest greedily. The lower bound never exceeds the optimum, so the greedy phase starts below an optimal split and
    is exact.
    """
    fixed = np.array([fit.fixed_s for fit in fits], dtype=np.float64)
    per = np.array([fit.per_sample_s for fit in fits], dtype=np.float64)
    least = np.array(low, dtype=np.int64)
    most = np.array(high, dtype=np.int64)
    low_s = 0.0
    high_s = float(np.max(fixed + per * most))
    counts = least
    for _ in range(MAX_HALVINGS):
        middle_s = low_s + (high_s - low_s) / 2
        if total - int(counts.sum()) <= len(fits) or not low_s < middle_s < high_s:
            break
        tried = _counts_within(middle_s, fixed, per, low=least, high=most)
        if int(tried.sum()) <= total:
            low_s = middle_s
            counts = tried
        else:
            high_s = middle_s
    return _assign_greedily(fits, counts.tolist(), total, high=high)


def _counts_within(
    limit_s: float, fixed: npt.NDArray[np.float64], per: npt.NDArray[np.float64], *, low: Ints, high: Ints
) -> Ints:
    """Return the most samples each worker can finish by ``limit_s``, at least ``low``; rounding errs downwards."""
    with np.errstate(over="ignore"):
        counts = np.clip(np.floor((limit_s - fixed) / per), low, high)
    counts -= fixed + per * counts > limit_s
    within: Ints = np.maximum(counts, low).astype(np.int64)
    return within


def _assign_greedily(
    fits: Sequence[CapacityFit], counts: list[int], total: int, *, high: Sequence[int]
) -> tuple[int, ...]:
    """Assign each remaining sample to the worker that would finish it first.

    Ties are broken by the fit, the smaller size, the larger cap and the lower index, in that order. The result
    therefore does not depend on worker order, and equal workers differ by at most 1.
    """

    def entry(worker: int) -> tuple[float, float, float, int, int, int]:
        fit = fits[worker]
        count = counts[worker]
        return fit.seconds(count + 1), fit.per_sample_s, fit.fixed_s, count, -high[worker], worker

    heap = [entry(worker) for worker in range(len(fits)) if counts[worker] < high[worker]]
    heapq.heapify(heap)
    for _ in range(total - sum(counts)):
        worker = heap[0][-1]
        counts[worker] += 1
        if counts[worker] < high[worker]:
            heapq.heapreplace(heap, entry(worker))
        else:
            heapq.heappop(heap)
    return tuple(counts)


def uneven_cost_frac(fits: Sequence[CapacityFit], total: int) -> float:
    """Return that cost as a fraction of a step with equal batch sizes."""
    step_s = finish_s(fits, equal_batch_sizes(total, len(fits)))
    return _COST_S / max(step_s, _COST_S / _MAX_FRAC)
