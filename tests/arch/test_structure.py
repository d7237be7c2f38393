"""Emulation and the measuring commands enter a job at one point each, and no loop hides a condition."""

from __future__ import annotations

import ast

import pytest
from layers import PACKAGE

OUTSIDE_A_JOB = ("core/config.py", "cli/", "demo/")
"""These define the settings, or start jobs with them."""

USERS = {
    "emulate": "core/emulation.py runtime/start_settings.py",  # the latter only makes the trace's path absolute
    "hpcps.core.emulation": "runtime/assembly.py runtime/bootstrap.py runtime/start_settings.py runtime/models.py"
    " telemetry/diagnosis.py",  # only words a remedy
    "probe": "",
    "compare_batches": "",
    # A warning names the setting that has no effect, and an emulated link delays only hpcps's own streams, so no
    # prediction holds for it. Do not let these lists grow.
    "emulates": "worker/control_flow.py worker/step_metrics.py",
    "emulated_bytes_per_s": "runtime/assembly.py transport/link.py worker/link_survey.py worker/paths.py",
}
"""The files of a job that use an attribute or import a module."""


def uses(source: str, name: str) -> bool:
    nodes = ast.walk(ast.parse(source)) if name in source else ()
    return any(name in (getattr(node, "attr", ""), getattr(node, "module", "")) for node in nodes)


@pytest.mark.parametrize("name", USERS)
def test_emulation_and_measurement_are_known_only_where_listed(name: str) -> None:
    found = {str(path.relative_to(PACKAGE)) for path in PACKAGE.rglob("*.py") if uses(path.read_text(), name)}
    assert found, "the name no longer exists"
    assert {each for each in found if not each.startswith(OUTSIDE_A_JOB)} == set(USERS[name].split())


def hidden_conditions(source: str) -> list[int]:
    """The lines of loops over ``x if c else ()``."""
    loops = (node.iter for node in ast.walk(ast.parse(source)) if isinstance(node, ast.For | ast.comprehension))
    choices = (each for each in loops if isinstance(each, ast.IfExp))
    return [each.lineno for each in choices if {"()", "[]", "{}"} & set(map(ast.unparse, (each.body, each.orelse)))]


def test_a_condition_is_an_if_and_not_a_loop_over_nothing() -> None:
    assert hidden_conditions("for x in a if b else c: pass\nfor x in a if b else (): pass") == [2]
    assert {path.name: lines for path in PACKAGE.rglob("*.py") if (lines := hidden_conditions(path.read_text()))} == {}
