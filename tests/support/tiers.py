"""The tiers of the tests, which ``pytest --tier`` selects. Without that option everything runs.

    ci      all tests but those with the marker ``full``, and no more cases than ``ci.toml`` allows
    quick   of those, no more cases than ``quick.toml`` allows: what `make test` runs
    rest    the ci tier without the quick one

The selection depends only on the collected tests, so MPI ranks and xdist workers agree on it. A new test is in every
tier. ``python tiers.py`` rewrites ``quick.toml`` from the durations that ``.ci/run`` left in build/reports.
"""

from __future__ import annotations

import statistics
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from xml.etree import ElementTree

import pytest

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

__all__ = ["case_limit", "limit_examples", "pick_cases", "read_limits", "select_tier"]

TESTS = Path(__file__).resolve().parents[1]
QUICK_EXAMPLES = 15
"""Most examples of a hypothesis test in any tier."""
QUICK_BUDGET_S = {"device": 2.5, "mpi_launch": 5.0, "integrations": 12.5, "scripts": 0.7, "mpi": 0.9}
"""By folder: the time that all cases of one function may take in the quick tier."""
OTHER_BUDGET_S = 0.5


def read_limits(tier: str) -> dict[str, int]:
    """The patterns of a tier's file in order, each with its number of cases."""
    return tomllib.loads((TESTS / f"{tier}.toml").read_text())


def case_limit(name: str, limits: Mapping[str, int]) -> int | None:
    """The limit of the last pattern that matches ``folder/file.py::function``; None where there is none."""
    matches = (
        limit for key, limit in reversed(limits.items()) if key == name or ("*" in key and fnmatchcase(name, key))
    )
    return next(matches, None)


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
    in_ci = _within(items, read_limits("ci"))
    quick = _within(
        [item for item in items if item in in_ci and not item.get_closest_marker("slow")], read_limits("quick")
    )
    return {"ci": in_ci, "quick": quick, "rest": in_ci - quick}[tier]


def _within(items: Sequence[pytest.Item], limits: Mapping[str, int]) -> set[pytest.Item]:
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


def quick_limits(reports: Path) -> dict[str, int]:
    """The number of cases that fit the budget, for each function with more. MPI tests count with their longest run."""
    durations: dict[str, dict[str, float]] = defaultdict(lambda: defaultdict(float))
    for report in reports.rglob("*.xml"):
        for case in ElementTree.parse(report).iter("testcase") if "-net" not in str(report) else ():
            path = case.attrib["classname"].removeprefix("tests.").replace(".", "/") + ".py"
            if (TESTS / path).exists() and not path.startswith(("slurm/", "package/")):
                cases = durations[f"{path}::{case.attrib['name'].partition('[')[0]}"]
                cases[case.attrib["name"]] = max(cases[case.attrib["name"]], float(case.attrib["time"]))
    limits = {}
    for name, cases in sorted(durations.items()):
        budget_s = QUICK_BUDGET_S.get(name.partition("/")[0], OTHER_BUDGET_S)
        if sum(cases.values()) > budget_s and not name.startswith(("arch/", "docs/")):
            limits[name] = int(budget_s / statistics.fmean(cases.values()))
    return limits


if __name__ == "__main__":
    found = quick_limits(Path(sys.argv[1] if len(sys.argv) > 1 else TESTS.parent / "build" / "reports"))
    head = "# Most cases of each slow test function in `make test`; CI runs the others. tiers.py writes this file.\n"
    (TESTS / "quick.toml").write_text(head + "".join(f'"{name}" = {limit}\n' for name, limit in found.items()))
