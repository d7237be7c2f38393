"""Rounding to multiples, against a search of all splits."""

from __future__ import annotations

import itertools

from hypothesis import given
from hypothesis import strategies as st

from hpcps.core.config import PartitionConfig
from hpcps.policy.capacity import CapacityFit
from hpcps.policy.partition import Partition, warmup_batch_sizes
from hpcps.policy.shapes import Multiples, finish_s

WORKERS = st.lists(st.tuples(st.floats(0.1, 5), st.integers(1, 8), st.integers(4, 30)), min_size=1, max_size=4)
"""Time per sample, multiple and cap."""


@given(WORKERS, st.floats(0, 1), st.booleans(), st.integers(0, 5))
def test_rounding_keeps_the_sum_and_the_caps(
    workers: list[tuple[float, int, int]], fill_frac: float, is_strict: bool, step: int
) -> None:
    costs, sizes, caps = zip(*workers, strict=True)
    fits, total = [CapacityFit(fixed_s=0.0, per_sample_s=cost) for cost in costs], int(fill_frac * sum(caps))
    multiples, partition = Multiples(sizes=sizes, is_strict=is_strict), Partition(PartitionConfig())
    rounded = partition.decide(fits, total, caps=caps, multiples=multiples)
    for counts in rounded.counts, warmup_batch_sizes(total, len(caps), step, caps=caps, multiples=multiples):
        assert sum(counts) == total
        assert all(0 <= count <= cap for count, cap in zip(counts, caps, strict=True))
    assert is_strict or rounded.finish_s <= 1.025 * partition.decide(fits, total, caps=caps).finish_s


@given(st.lists(st.floats(0.1, 5), min_size=1, max_size=3), st.integers(2, 8), st.integers(3, 12))
def test_the_multiples_are_the_fastest(costs: list[float], size: int, num_units: int) -> None:
    fits, total = [CapacityFit(fixed_s=0.0, per_sample_s=cost) for cost in costs], size * num_units
    multiples = Multiples(sizes=(size,) * len(fits), is_strict=True)
    found = Partition(PartitionConfig()).decide(fits, total, multiples=multiples)
    splits = itertools.product(range(size, total + 1, size), repeat=len(fits))
    assert found.finish_s == min(finish_s(fits, split) for split in splits if sum(split) == total)
