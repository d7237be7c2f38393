"""The settings, limits, verdicts and stored runs of the benchmark of mechanisms. Runs no job."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from mechanisms import STORE, figure_of, store
from mechanisms_cases import CASES, VARIANTS
from result_tables import mechanisms_table

from hpcps.core.settings import Layer, resolve


def row_of(off_by_seed: dict[str, float], *, num_steps: int = 60) -> dict:
    seeds = {
        seed: {"limit": 2.0, "on": {"seconds": 1.0, "loss": 1.0}, "off": {"seconds": off, "loss": off}}
        for seed, off in off_by_seed.items()
    }
    return {"labels": ["a", "b", "c"], "num_steps": num_steps, "seeds": seeds}


@pytest.mark.parametrize("name", [name for name, case in CASES.items() if case.on.settings or case.off.settings])
def test_the_settings_of_the_two_sides_differ(name: str) -> None:
    case = CASES[name]
    on, off = (
        resolve([Layer(source="test", values={**case.settings, **side.settings})]) for side in (case.on, case.off)
    )
    assert on.config != off.config


def test_the_stored_rows_are_those_of_the_cases() -> None:
    stored = {name: (tuple(row["labels"]), row["num_steps"]) for name, row in json.loads(STORE.read_text()).items()}
    names = CASES.keys() - VARIANTS | stored.keys()
    assert stored == {name: (CASES[name].labels, CASES[name].work.num_steps) for name in names}


@pytest.mark.parametrize(("name", "limit"), [("speed", 7 / 4), ("profiles", 4 / 2.4), ("routing", 275 / 119)])
def test_a_limit(name: str, limit: float) -> None:
    assert CASES[name].limit(CASES[name].work, 1) == pytest.approx(limit)


def test_speed_is_judged_by_the_median_and_loss_by_the_worst_seed() -> None:
    row = row_of({"1": 1.0, "2": 2.0, "3": 1.25})
    assert figure_of("speed", row).line() == "figure mechanisms_speed 1.2500 1.1 ok"
    assert figure_of("decay", row).state == "SHORT"
    (cells,) = mechanisms_table({"speed": row}).rows
    assert list(map(str, cells[4:])) == ["1.25 (1.00 to 2.00)", "2.00", "0.800 (0.500 to 1.000)"]


def test_other_seeds_stay_until_the_case_changes(tmp_path: Path) -> None:
    path = tmp_path / "stored.json"
    store("speed", row_of({"1": 1.0, "2": 2.0}), path)
    store("speed", row_of({"2": 3.0}), path)
    assert json.loads(path.read_text()) == {"speed": row_of({"1": 1.0, "2": 3.0})}
    longer = row_of({"2": 3.0}, num_steps=90)
    store("speed", longer, path)
    assert json.loads(path.read_text()) == {"speed": longer}
