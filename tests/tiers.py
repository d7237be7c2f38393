"""The quick tier: which tests ``pytest --quick`` keeps. Without that option everything runs.

A test is in the quick tier unless it has the marker ``full`` or ``quick.toml`` limits its number of cases. The
selection depends only on the collected tests, so MPI ranks and xdist workers agree on it.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

__all__ = ["case_limit", "limit_examples", "pick_cases", "read_limits", "select_quick"]

TESTS = Path(__file__).resolve().parent
QUICK_EXAMPLES = 15
"""Most examples of a hypothesis test in the quick tier."""


def read_limits() -> dict[str, int]:
    """The patterns of ``quick.toml`` in file order, each with its number of cases."""
    return tomllib.loads((TESTS / "quick.toml").read_text())


def case_limit(name: str, limits: Mapping[str, int]) -> int | None:
    """The limit of the last pattern that matches ``folder/file.py::function``; None where there is none."""
    return next((limit for pattern, limit in reversed(limits.items()) if fnmatchcase(name, pattern)), None)


def pick_cases(cases: Sequence[Mapping[str, object]], limit: int) -> list[int]:
    """Indices of at most ``limit`` cases that cover many values of each parameter.

    Each pick is the case whose values were picked least often. Of equal ones it is the farthest from those picked, and
    the last one at first: lists of parameters tend to begin with the trivial case, such as one worker.
    """
    # by identity: values need not be hashable or comparable, and stacked parametrizations share their objects
    values = [[(name, id(value)) for name, value in case.items()] for case in cases]
    uses: dict[tuple[str, int], int] = defaultdict(int)
    picked: list[int] = []

    def cost(index: int) -> tuple[int, int, int]:
        distance = min((abs(index - other) for other in picked), default=0)
        return sum(uses[value] for value in values[index]), -distance, -index

    for _ in range(min(limit, len(cases))):
        picked.append(min((index for index in range(len(cases)) if index not in picked), key=cost))
        for value in values[picked[-1]]:
            uses[value] += 1
    return sorted(picked)


def select_quick(items: Sequence[pytest.Item], limits: Mapping[str, int]) -> set[pytest.Item]:
    """The items of the quick tier."""
    by_function: dict[str, list[pytest.Item]] = defaultdict(list)
    for item in items:
        if item.get_closest_marker("full") is None:
            path = item.path.resolve().relative_to(TESTS).as_posix()
            by_function[f"{path}::{item.nodeid.partition('::')[2].partition('[')[0]}"].append(item)
    kept: set[pytest.Item] = set()
    for name, cases in by_function.items():
        limit = case_limit(name, limits)
        if limit is None or limit >= len(cases):
            kept.update(cases)
        else:
            params = [case.callspec.params if hasattr(case, "callspec") else {} for case in cases]
            kept.update(cases[index] for index in pick_cases(params, limit))
    return kept


def limit_examples(item: pytest.Item) -> None:
    """Lower ``max_examples`` of a hypothesis test. A profile cannot: the test's own settings override it."""
    is_stateful = hasattr(getattr(item, "cls", None), "runTest")
    owner = item.cls if is_stateful else getattr(item, "function", None)
    attribute = "settings" if is_stateful else "_hypothesis_internal_use_settings"
    settings = getattr(owner, attribute, None)
    if settings is not None and settings.max_examples > QUICK_EXAMPLES:
        setattr(owner, attribute, type(settings)(settings, max_examples=QUICK_EXAMPLES))
