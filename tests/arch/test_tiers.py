"""The markers choose the tiers, few cases cover the values of parameters, and plain pytest collects the suite."""

from __future__ import annotations

import itertools
import subprocess
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from launching import ROOT
from tiers import QUICK_EXAMPLES, pick_cases, select_tier

pytest_plugins = ["pytester"]

MARKED = """
import pytest

cases = pytest.mark.parametrize("number", [0, 1, 2, 3, pytest.param(4, marks=pytest.mark.full)])

@cases
def test_new(number): ...

@pytest.mark.slow
@cases
def test_slow(number): ...

@pytest.mark.slow(quick=1)
@pytest.mark.full(ci=2)
@cases
def test_both(number): ...

@pytest.mark.full
@cases
def test_full(number): ...
"""


@pytest.mark.parametrize(
    ("tier", "expected"),
    [
        ("quick", {"new": "0123", "both": "3"}),
        ("rest", {"slow": "0123", "both": "0"}),
        ("ci", {"new": "0123", "slow": "0123", "both": "03"}),
        ("full", dict.fromkeys(["new", "slow", "both", "full"], "01234")),
    ],
)
@pytest.mark.filterwarnings("ignore::pytest.PytestUnknownMarkWarning")
def test_the_markers_choose_the_cases(pytester: pytest.Pytester, tier: str, expected: dict[str, str]) -> None:
    names = {item.name for item in select_tier(pytester.getitems(MARKED), tier)}
    assert names == {f"test_{name}[{number}]" for name, numbers in expected.items() for number in numbers}


@pytest.mark.filterwarnings("ignore::pytest.PytestUnknownMarkWarning")
def test_the_marker_of_a_function_goes_before_that_of_its_module(pytester: pytest.Pytester) -> None:
    items = pytester.getitems(MARKED + "pytestmark = pytest.mark.full(ci=1)")
    names = {item.name for item in select_tier(items, "ci")}
    assert names == {"test_new[3]", "test_slow[3]", "test_both[0]", "test_both[3]"}


@pytest.mark.parametrize("marker", ["slow(2)", "slow(ci=2)", "full(ci=-1)", "full(ci='2')"])
@pytest.mark.filterwarnings("ignore::pytest.PytestUnknownMarkWarning")
def test_a_wrong_argument_of_a_marker_is_refused(pytester: pytest.Pytester, marker: str) -> None:
    items = pytester.getitems(f"import pytest\n@pytest.mark.{marker}\ndef test_it(): ...")
    with pytest.raises(pytest.UsageError, match=r"test_it: write \w+ or \w+\(\w+=NUMBER_OF_CASES\)"):
        select_tier(items, "quick")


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
    assert settings().max_examples == QUICK_EXAMPLES + (pytestconfig.getoption("tier") == "full")


@pytest.mark.slow
def test_plain_pytest_collects_the_whole_suite() -> None:
    words = [sys.executable, "-m", "pytest", "--collect-only", "-qq", "-p", "no:cacheprovider"]
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr
    namesakes = [path.relative_to(ROOT) for path in (ROOT / "tests").rglob("test_migration.py")]
    assert len(namesakes) > 1
    assert all(f"{path}: " in done.stdout for path in namesakes)
