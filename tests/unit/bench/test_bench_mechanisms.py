"""The settings, limits, verdicts and stored runs of the benchmark of mechanisms. Runs no job."""

from __future__ import annotations

import pytest
from mechanisms import cells_of, figure_of
from mechanisms_cases import CASES, VARIANTS
from stored_runs import RESULTS, read_cases

from hpcps.core.settings import Layer, resolve


@pytest.mark.parametrize("name", [name for name, case in CASES.items() if case.on.settings or case.off.settings])
def test_the_settings_of_the_two_sides_differ(name: str) -> None:
    case = CASES[name]
    on, off = (
        resolve([Layer(source="test", values={**case.settings, **side.settings})]) for side in (case.on, case.off)
    )
    assert on.config != off.config


def test_the_stored_rows_are_those_of_the_cases() -> None:
    cases = read_cases(RESULTS / "mechanisms.json")
    stored = {name: (tuple(case.setup["labels"]), case.setup["num_steps"]) for name, case in cases.items()}
    names = CASES.keys() - VARIANTS | stored.keys()
    assert stored == {name: (CASES[name].labels, CASES[name].work.num_steps) for name in names}


@pytest.mark.parametrize(("name", "limit"), [("speed", 7 / 4), ("profiles", 4 / 2.4), ("routing", 275 / 119)])
def test_a_limit(name: str, limit: float) -> None:
    assert CASES[name].limit(CASES[name].work, 1) == pytest.approx(limit)


def test_speed_is_judged_by_the_median_and_loss_by_the_worst_seed() -> None:
    on = {"seconds": 1.0, "loss": 1.0, "limit": 2.0}
    row = [{"on": on, "off": {"seconds": off, "loss": off}} for off in (1.0, 2.0, 1.25)]
    assert figure_of("speed", row).line() == "figure mechanisms_speed 1.2500 1.1 ok"
    assert figure_of("decay", row).state == "SHORT"
    assert cells_of(row) == ["1.000 2.000 1.250", "2.000 2.000 2.000", "1.000 0.500 0.800"]
