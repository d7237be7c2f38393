"""Longest-first assignment of samples to members with heterogeneous speeds."""

from __future__ import annotations

import numpy as np
import pytest

from hpcps.core.config import PartitionConfig
from hpcps.errors import PlanError
from hpcps.policy.assign import AssignSamples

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
    policy = AssignSamples(PartitionConfig(min_batch_size=least))
    got = policy.decide(np.array(costs, dtype=np.float64), fixed_s, unit_s, caps=caps)
    assert tuple(got.tolist()) == members, name


@pytest.mark.parametrize(
    ("costs", "fixed_s", "unit_s", "caps", "message"),
    [
        ((1.0, -1.0), (0,), (1,), (), "need finite costs of 0 or more"),
        ((float("nan"),), (0,), (1,), (), "need finite costs"),
        ((float("inf"),), (0,), (1,), (), "need finite costs"),
        ((1.0,), (), (), (), "0 fixed times, 0 unit times"),
        ((1.0,), (0, 0), (1,), (), "2 fixed times, 1 unit times"),
        ((1.0,), (0,), (0,), (), "a unit time above 0"),
        ((1.0,), (-1,), (1,), (), "a fixed time of 0 or more"),
        ((1.0,), (0,), (float("inf"),), (), "a unit time above 0"),
        ((1.0,), (0, 0), (1, 1), (1,), "and 1 caps"),
        (((1.0, 2.0),), (0,), (1,), (), r"costs of shape \(1, 2\)"),
        ((1.0, 1.0, 1.0), (0, 0), (1, 1), (1, 1), "cannot assign 3 samples to 2 members: their caps hold 2"),
    ],
)
def test_invalid_inputs_are_refused(
    costs: tuple[float, ...],
    fixed_s: tuple[float, ...],
    unit_s: tuple[float, ...],
    caps: tuple[int, ...],
    message: str,
) -> None:
    with pytest.raises(PlanError, match=message):
        AssignSamples(PartitionConfig()).decide(np.array(costs), fixed_s, unit_s, caps=caps)
