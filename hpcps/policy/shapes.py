"""Restricts local batch sizes: to multiples, and to the sizes that a device has already compiled or autotuned for.

`partition` finds the best sizes without these restrictions, but with ``torch.compile`` or autotuning the first step at
every new size is slow. `Multiples` rounds the sizes, so that fewer distinct ones occur. `few_shapes` returns to sizes
that have run, unless a new one saves enough, stays wanted for some steps, and recovers its cost. Both pick one allowed
size per worker such that the sum stays the global batch, which is a subset sum problem. The price is a step that is
somewhat longer than the best one, and a later reaction to a change of speed.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from hpcps.policy.capacity import Lines

__all__ = ["Multiples", "default_multiple", "few_shapes"]

NUM_NEIGHBORS = 3
"""A size is rounded by at most this many of the largest multiple, which bounds the search."""

TOLERANCE_FRAC = 0.025
"""Optional multiples may lengthen the predicted step by this fraction, which is the error of a good fit."""

MAX_DEFAULT_MULTIPLE = 8
"""Tensor cores need no larger multiple."""

MAX_SHAPES = 4
"""Sizes per worker before a new one needs `LONG_WAIT_STEPS`: the first, the balanced one, and two changes of speed."""

WAIT_STEPS = 8
"""Steps for which a new size must be wanted. By then all workers have reported a change, and its size is known."""

LONG_WAIT_STEPS = 1000
"""The same beyond `MAX_SHAPES`. It is also the shortest horizon within which a new size must recover its cost."""

GAIN_FRAC = 0.05
"""Fraction of the step time that a new size must save, for each size that the worker has, up to three."""

URGENT_GAIN_FRAC = 0.15
"""A smaller gain waits for `LONG_WAIT_STEPS`, which reserves the first sizes for real changes of speed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Multiples:
    """The numbers of which local batch sizes should be multiples.

    Args:
        sizes: one per worker, at least 1.
        is_strict: round even if that lengthens the step. One worker then takes the remainder of the global batch.
        may_halve: where rounding would lengthen the step, try multiples of half the size.
    """

    sizes: tuple[int, ...]
    is_strict: bool = False
    may_halve: bool = False

    def round(self, lines: Lines, counts: Sequence[int], *, low: Sequence[int], high: Sequence[int]) -> tuple[int, ...]:
        """Return the fastest multiples near ``counts`` with the same sum, or ``counts`` if there are none.

        Args:
            lines: the workers' step times.
            counts: local batch sizes.
            low: minimum size of each worker.
            high: maximum size of each worker.
        """
        if not any(count % size for count, size in zip(counts, self.sizes, strict=True)):
            return tuple(counts)
        reach = NUM_NEIGHBORS * max(self.sizes)
        near = [
            range(max(least, count - reach), min(most, count + reach) + 1)
            for count, least, most in zip(counts, low, high, strict=True)
        ]
        options = [own[-own.start % size :: size] for own, size in zip(near, self.sizes, strict=True)]
        found = _fastest(lines, options, counts)
        if self.is_strict:
            return found or _fastest(lines, [near[0], *options[1:]], counts) or tuple(counts)
        if found is not None and lines.finish_s(found) <= (1 + TOLERANCE_FRAC) * lines.finish_s(counts):
            return found
        halved = replace(self, sizes=tuple(max(1, size // 2) for size in self.sizes))
        return halved.round(lines, counts, low=low, high=high) if self.may_halve else tuple(counts)


def default_multiple(equal_size: int) -> int:
    """Return the multiple for expensive shapes: a power of two, and at most an eighth of the equal size."""
    return min(MAX_DEFAULT_MULTIPLE, 1 << max(0, (equal_size // 8).bit_length() - 1))


def few_shapes(
    lines: Lines,
    wanted: Sequence[int],
    current: Sequence[int],
    *,
    used: Collection[Sequence[int]],
    costs_s: Sequence[float],
    high: Sequence[int],
    step: int,
) -> tuple[tuple[int, ...], int | None]:
    """Return the best split into sizes that have run, and the steps for which the wanted sizes wait; None: for good.

    Args:
        lines: the workers' step times.
        wanted: the best sizes if shapes were free.
        current: the sizes in use; empty: this is the first split.
        used: the splits that have run.
        costs_s: the extra time of each worker's first step at another size; 0: none.
        high: maximum size of each worker. It takes precedence over the cost of a shape.
        step: global batches so far; the run is assumed to last at least as long again.
    """
    shapes = [{sizes[worker] for sizes in used} for worker in range(len(wanted))]
    costly = {worker for worker, size in enumerate(wanted) if costs_s[worker] and size and size not in shapes[worker]}
    options = [
        sorted(size for size in (own if worker in costly else {*own, wanted[worker]}) if size <= high[worker])
        for worker, own in enumerate(shapes)
    ]
    known = _fastest(lines, options, current or wanted) if costly else None
    if known is None:
        return tuple(wanted), 0
    known_s = lines.finish_s(known)
    num_shapes = max(len(shapes[worker]) for worker in costly)
    gain_s = known_s - lines.finish_s(wanted)
    cost_s = max(costs_s[worker] for worker in costly)
    if gain_s < GAIN_FRAC * min(num_shapes, 3) * known_s or gain_s * max(step, LONG_WAIT_STEPS) < cost_s:
        return known, None
    is_urgent = num_shapes < MAX_SHAPES and (num_shapes == 1 or gain_s >= URGENT_GAIN_FRAC * known_s)
    return known, LONG_WAIT_STEPS if not is_urgent else WAIT_STEPS if current else 0


def _fastest(lines: Lines, options: Sequence[Sequence[int]], near: Sequence[int]) -> tuple[int, ...] | None:
    """Pick one size per worker, with the sum of ``near``, that minimizes the longest time; None if no choice has it.

    Bisect on the time limit. Each trial is a subset sum: bit n of an integer says that a sum of n units above the
    smallest sizes is possible. Among equally fast choices, later workers stay closest to ``near``.
    """
    if not all(options):
        return None
    lows = [min(own) for own in options]
    unit = math.gcd(*(size - low for own, low in zip(options, lows, strict=True) for size in own)) or 1
    total, rest = divmod(sum(near) - sum(lows), unit)
    if rest or total < 0:
        return None
    timed = [
        [((fixed_s + unit_s * size) * bool(size), (size - low) // unit, size) for size in own]
        for fixed_s, unit_s, own, low in zip(lines.fixed_s, lines.per_sample_s, options, lows, strict=True)
    ]
    limits = sorted({seconds for own in timed for seconds, _, _ in own})

    def sums_within(limit_s: float) -> list[int]:
        sums = [1]
        for own in timed:
            reached = 0
            for seconds, units, _ in own:
                if seconds <= limit_s:
                    reached |= sums[-1] << units
            sums.append(reached)
        return sums

    index = bisect.bisect_left(limits, 1, key=lambda limit_s: sums_within(limit_s)[-1] >> total & 1)
    if index == len(limits):
        return None
    counts: list[int] = []
    for own, before, target in reversed(list(zip(timed, sums_within(limits[index]), near, strict=False))):
        possible = ((units, size) for seconds, units, size in own if seconds <= limits[index] and units <= total)
        _, size, units = min((abs(size - target), size, n) for n, size in possible if before >> (total - n) & 1)
        counts.append(size)
        total -= units
    return tuple(reversed(counts))
