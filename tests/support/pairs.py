"""Chooses among the cases of a slow test so that every two of its options meet, instead of all their combinations.

Each ``parametrize`` mark and each parametrized fixture is one option. A test with one or two options keeps all its
cases. The choice depends only on the collected tests, so MPI ranks and xdist workers agree on it.
"""

from __future__ import annotations

import itertools
from collections.abc import Hashable, Sequence

import pytest

__all__ = ["cover_pairs", "option_values"]


def option_values(item: pytest.Function) -> tuple[Hashable, ...]:
    """The value of each option, by identity: values need not be hashable, and the cases share their objects."""
    params = dict(item.callspec.params)
    values: list[Hashable] = []
    for mark in item.iter_markers("parametrize"):
        names = mark.args[0].split(",") if isinstance(mark.args[0], str) else mark.args[0]
        values.append(tuple(id(params.pop(name.strip())) for name in names))
    return (*values, *map(id, params.values()))


def cover_pairs(cases: Sequence[tuple[Hashable, ...]]) -> list[int]:
    """Indices of cases that hold every pair of values that any case holds."""
    if len(cases[0]) < 3:
        return list(range(len(cases)))
    pairs = [set(itertools.combinations(enumerate(case), 2)) for case in cases]
    missing = set().union(*pairs)
    picked = []
    while missing:
        # of equal cases the last, because lists of values tend to begin with the trivial one
        picked.append(max(range(len(cases)), key=lambda index: (len(pairs[index] & missing), index)))
        missing -= pairs[picked[-1]]
    return sorted(picked)
