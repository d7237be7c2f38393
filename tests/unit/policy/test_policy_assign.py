"""Longest-first assignment of samples to members with heterogeneous speeds."""

from __future__ import annotations

import numpy as np
import pytest

from hpcps.policy.assign import assign_samples

# costs, fixed seconds, seconds a unit, caps, minimum size; the member of each sample
TABLE = [
    ("one member takes all", (1, 2, 3), (0,), (1,), (), 1, (0, 0, 0)),
    ("longest first, ties to the lower index", (1, 3, 2, 3), (0, 0), (1, 1), (), 1, (1, 0, 0, 1)),
    ("twice as quick, twice the work", (2, 2, 2), (0, 0), (1, 2), (), 1, (0, 0, 1)),
    ("a long sample goes where it ends first", (9, 1, 1, 1), (0, 0), (1, 3), (), 1, (0, 1, 1, 1)),
    ("a fixed time counts as work", (2, 2, 2), (3, 0), (1, 1), (), 0, (1, 1, 0)),
    ("who is too slow for any gets none", (1, 1), (0, 50), (1, 1), (), 0, (0, 0)),
    ("but the least share, of the cheapest", (1, 2, 3), (0, 50), (1, 1), (), 1, (1, 0, 0)),
    ("two of the cheapest", (1, 2, 3, 4, 5), (0, 50), (1, 1), (), 2, (1, 1, 0, 0, 0)),
    ("fewer than the least share for all: less", (4, 5), (0, 0, 50), (1, 1, 1), (), 1, (1, 0)),
    ("a cap sends the rest elsewhere", (4, 3, 2, 1), (0, 9), (1, 1), (2, 0), 1, (0, 0, 1, 1)),
    ("a cap below the least share rules", (4, 3, 2, 1), (0, 0), (1, 1), (1, 0), 2, (0, 1, 1, 1)),
    ("samples without cost go where it ends first", (0, 0, 5), (0, 0), (1, 1), (), 1, (1, 1, 0)),
    ("no samples", (), (0, 1), (1, 1), (2, 0), 1, ()),
]


@pytest.mark.parametrize(("name", "costs", "fixed_s", "unit_s", "caps", "least", "members"), TABLE)
def test_assignment_table(
    name: str,
    costs: tuple[float, ...],
    fixed_s: tuple[float, ...],
    unit_s: tuple[float, ...],
    caps: tuple[int, ...],
    least: int,
    members: tuple[int, ...],
) -> None:
    got = assign_samples(np.array(costs, dtype=np.float64), fixed_s, unit_s, caps=caps, least=least)
    assert tuple(got.tolist()) == members, name
