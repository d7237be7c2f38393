"""Rounding to multiples, against a search of all splits."""

from __future__ import annotations

import itertools

from hypothesis import given
from hypothesis import strategies as st

from hpcps.policy.capacity import Lines
from hpcps.policy.partition import split_batch, varied_batch_sizes
from hpcps.policy.shapes import Multiples

WORKERS = st.lists(st.tuples(st.floats(0.1, 5), st.integers(1, 8), st.integers(4, 30)), min_size=1, max_size=4)
"""Time per sample, multiple and cap."""


@given(WORKERS, st.floats(0, 1), st.booleans(), st.integers(0, 5))
def test_rounding_keeps_the_sum_and_the_caps(
    workers: list[tuple[float, int, int]], fill_frac: float, is_strict: bool, step: int
) -> None:
    costs, sizes, caps = zip(*workers, strict=True)
    fits, total = Lines.of([1 / cost for cost in costs]), int(fill_frac * sum(caps))
    multiples = Multiples(sizes=sizes, is_strict=is_strict)
    rounded = split_batch(fits, total, high=caps, multiples=multiples)
    for counts in rounded.counts, varied_batch_sizes(total, caps, step, multiples=multiples):
        assert sum(counts) == total
        assert all(0 <= count <= cap for count, cap in zip(counts, caps, strict=True))
    assert is_strict or rounded.best_s <= 1.025 * split_batch(fits, total, high=caps).best_s


@given(st.lists(st.floats(0.1, 5), min_size=1, max_size=3), st.integers(2, 8), st.integers(3, 12))
def test_the_multiples_are_the_fastest(costs: list[float], size: int, num_units: int) -> None:
    fits, total = Lines.of([1 / cost for cost in costs]), size * num_units
    multiples = Multiples(sizes=(size,) * len(costs), is_strict=True)
    found = split_batch(fits, total, high=[total] * len(costs), multiples=multiples)
    splits = itertools.product(range(size, total + 1, size), repeat=len(costs))
    assert found.best_s == min(fits.finish_s(split) for split in splits if sum(split) == total)
