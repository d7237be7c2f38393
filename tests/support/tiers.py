"""The tiers of the tests, which ``pytest --tier`` selects by two markers. Without that option everything runs.

    marker             quick (make test)   ci (.ci/run)   full (make test-full)
    none               all cases           all            all
    slow(quick=2)      2                   all            all
    slow               none                all            all
    full(ci=3)         3                   3              all
    full               none                none           all

A function may have both: ``slow`` then chooses among the cases of CI. Of two markers with one name, that of a case goes
before that of its function, and that before the module's. The tier ``rest`` is ``ci`` without ``quick``.

The selection depends only on the collected tests, so MPI ranks and xdist workers agree on it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

import pytest

__all__ = ["TIERS", "limit_examples", "pick_cases", "select_tier"]

TIERS = ("quick", "rest", "ci", "full")
QUICK_EXAMPLES = 15
"""Most examples of a hypothesis test in any tier but the full one."""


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


def select_tier(items: Sequence[pytest.Item], tier: str) -> set[pytest.Item]:
    """The items of a tier."""
    in_ci = _within(items, marker="full", keyword="ci")
    quick = _within([item for item in items if item in in_ci], marker="slow", keyword="quick")
    return {"full": set(items), "ci": in_ci, "quick": quick, "rest": in_ci - quick}[tier]


def _within(items: Sequence[pytest.Item], *, marker: str, keyword: str) -> set[pytest.Item]:
    """The items without the marker, and of each function with it as many as its keyword argument says."""
    kept: set[pytest.Item] = set()
    limited: dict[tuple[str, int], list[pytest.Item]] = defaultdict(list)
    for item in items:
        limit = _case_limit(item, marker=marker, keyword=keyword)
        if limit is None:
            kept.add(item)
        else:
            limited[item.nodeid.partition("[")[0], limit].append(item)
    for (_, limit), cases in limited.items():
        params = [case.callspec.params if hasattr(case, "callspec") else {} for case in cases]
        kept.update(cases[index] for index in pick_cases(params, limit))
    return kept


def _case_limit(item: pytest.Item, *, marker: str, keyword: str) -> int | None:
    of_case = item.callspec.marks if hasattr(item, "callspec") else []
    mark = next((each for each in [*of_case, *item.iter_markers()] if each.name == marker), None)
    if mark is None:
        return None
    limit = mark.kwargs.get(keyword, 0)
    if mark.args or set(mark.kwargs) - {keyword} or not isinstance(limit, int) or limit < 0:
        raise pytest.UsageError(
            f"cannot read the marker {marker} of {item.nodeid}: write {marker} or {marker}({keyword}=NUMBER_OF_CASES)"
        )
    return limit


def limit_examples(item: pytest.Item) -> None:
    """Lower ``max_examples`` of a hypothesis test. A profile cannot: the test's own settings override it."""
    is_stateful = hasattr(getattr(item, "cls", None), "runTest")
    owner = item.cls if is_stateful else getattr(item, "function", None)
    attribute = "settings" if is_stateful else "_hypothesis_internal_use_settings"
    settings = getattr(owner, attribute, None)
    if settings is not None and settings.max_examples > QUICK_EXAMPLES:
        setattr(owner, attribute, type(settings)(settings, max_examples=QUICK_EXAMPLES))
