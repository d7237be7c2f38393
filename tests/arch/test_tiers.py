"""The tiers keep new tests, cover the values of parameters, and have no limits for tests that are gone."""

from __future__ import annotations

import itertools
import re
from fnmatch import filter as matching

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tiers import QUICK_EXAMPLES, TESTS, case_limit, pick_cases, read_limits, select_tier


@pytest.mark.parametrize("tier", ["ci", "quick"])
def test_every_pattern_matches_a_test(tier: str) -> None:
    names = [
        f"{path.relative_to(TESTS).as_posix()}::{function}"
        for path in TESTS.rglob("test_*.py")
        for function in re.findall(r"^def (test_\w+)", path.read_text(), re.MULTILINE)
    ]
    stale = [pattern for pattern in read_limits(tier) if pattern not in names and not matching(names, pattern)]
    assert not stale, f"rename or remove these in tests/{tier}.toml"


def test_the_last_pattern_holds_and_other_tests_have_no_limit() -> None:
    limits = {"mpi/*": 3, "mpi/test_a.py::test_long": 0}
    names = ["mpi/test_a.py::test_long", "mpi/test_a.py::test_new", "unit/test_a.py::test_long"]
    assert [case_limit(name, limits) for name in names] == [0, 3, None]


def test_few_cases_cover_every_value() -> None:
    axes = {"mode": ["sync", "hybrid", "async"], "num_workers": [1, 2], "options": [{}, {"overlap": 1}]}
    cases = [dict(zip(axes, values, strict=True)) for values in itertools.product(*axes.values())]
    picked = [cases[index] for index in pick_cases(cases, 3)]
    assert len(picked) == 3
    for name, values in axes.items():
        assert all(value in [case[name] for case in picked] for value in values)


@pytest.mark.parametrize(("limit", "expected"), [(0, []), (1, [8]), (3, [0, 4, 8]), (20, list(range(9)))])
def test_cases_of_one_parameter_are_spread(limit: int, expected: list[int]) -> None:
    assert pick_cases([{"seed": seed} for seed in range(9)], limit) == expected


def test_the_quick_tier_and_the_rest_make_up_the_ci_tier(request: pytest.FixtureRequest) -> None:
    quick, rest, in_ci = (select_tier(request.session.items, tier) for tier in ("quick", "rest", "ci"))
    assert request.node in in_ci
    assert (quick | rest, quick & rest) == (in_ci, set())


@settings(max_examples=QUICK_EXAMPLES + 1, deadline=None, derandomize=True)
@given(st.integers())
def test_only_a_tier_has_fewer_examples(pytestconfig: pytest.Config, _number: int) -> None:
    """The limit is set by a private attribute of hypothesis, which a new version may rename."""
    assert settings().max_examples == QUICK_EXAMPLES + (not pytestconfig.getoption("tier"))
