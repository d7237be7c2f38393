"""The performance page and the README show the stored results. test_pages.py checks that they are current."""

from __future__ import annotations

import re
import uuid
from pathlib import Path

import pytest
from performance_page import DOCS, PLACEHOLDER, fill, performance_files, placeholder_texts
from result_tables import read_tables
from stored_runs import RESULTS, Case, Origin, Run, merge_case, read_cases

PAGE = (DOCS / "performance.md.in").read_text(encoding="utf-8")
HEADLINE = (DOCS / "headline.md.in").read_text(encoding="utf-8")
PROMISED = "1.65"
THREE = {"torchrun": [4, 3, 9], "hpcps": [2, 2, 3]}
SPEED_UP = "2.00 (1.50 to 3.00)"


def store(
    folder: Path, steps_s: dict[str, list[int]], case: str = "lora", *, seeds_on: str = "", **setup: int
) -> list[Run]:
    """Store an invocation of real.py, or seeded runs of a machine. Returns all runs of the case."""
    origin = Origin(command=str(uuid.uuid4()), commit="abc", machine=seeds_on, date="2030-01-01")
    runs = [
        Run(contestant=name, round=number, values={"all_s": step_s}, origin=origin, by_seed=bool(seeds_on))
        for name in steps_s
        for number, step_s in enumerate(steps_s[name])
    ]
    merge_case(folder / "real.json", case, Case(setup=setup, runs=runs))
    return read_cases(folder / "real.json")[case].runs


def shown(folder: Path, name: str = "performance.md") -> str:
    return next(text for path, text in performance_files(folder).items() if path.name == name)


def test_a_section_and_its_rows_appear_once_they_have_three_runs(tmp_path: Path) -> None:
    store(tmp_path, {"torchrun": [4, 3], "hpcps": [2, 2]})
    assert "TRL" not in shown(tmp_path)
    store(tmp_path, THREE)
    page = shown(tmp_path)
    assert "## Real computation" in page
    assert f"| torchrun | 4,000 (3,000 to 9,000) | {SPEED_UP} |" in page
    assert "`make bench ONLY=real ARGS=--store`: median and range of 3 runs, at abc." in page
    assert "lora-equal" not in page
    assert f"| **{SPEED_UP}** |  |" in shown(tmp_path, "README.md")
    store(tmp_path, THREE, "lora-equal")
    assert "lora-equal" in shown(tmp_path)
    assert f"| **{SPEED_UP}** | {SPEED_UP} on equal cores |" in shown(tmp_path, "README.md")


@pytest.mark.parametrize(("machines", "is_joined"), [(("", ""), False), (("a", "b"), False), (("a", "a"), True)])
def test_a_ratio_joins_invocations_only_by_seed_on_one_machine(
    tmp_path: Path, machines: tuple[str, str], is_joined: bool
) -> None:
    for name, machine in zip(THREE, machines, strict=True):
        store(tmp_path, {name: THREE[name]}, seeds_on=machine)
    assert (SPEED_UP in shown(tmp_path)) == is_joined


def test_the_newest_runs_that_suffice_are_shown(tmp_path: Path) -> None:
    store(tmp_path, {"torchrun": [1, 2, 4, 9], "hpcps": [1] * 4})
    assert "3.00 (1.00 to 9.00)" in shown(tmp_path)
    store(tmp_path, THREE)
    store(tmp_path, {"torchrun": [1], "hpcps": [1]})
    store(tmp_path, {"hpcps": [1, 1, 1]})
    assert SPEED_UP in shown(tmp_path)


@pytest.mark.parametrize("machine", ["", "a"])
def test_runs_are_kept_until_they_are_repeated_or_the_case_changes(tmp_path: Path, machine: str) -> None:
    store(tmp_path, {"torchrun": [1] * 3, "hpcps": [1] * 3}, seeds_on=machine)
    assert [run.values["all_s"] for run in store(tmp_path, THREE, seeds_on=machine)] == [4, 3, 9, 2, 2, 3]
    assert len(store(tmp_path, {"hpcps": [1]}, seeds_on=machine, num_steps=9)) == 1


def test_a_damaged_file_is_named_and_kept(tmp_path: Path) -> None:
    (tmp_path / "real.json").write_text('{"lora": 1.5}')
    with pytest.raises(ValueError, match=r"cannot read .*real\.json"):
        store(tmp_path, THREE)
    assert (tmp_path / "real.json").read_text() == '{"lora": 1.5}'


def test_a_misspelled_placeholder_is_an_error() -> None:
    with pytest.raises(ValueError, match="cannot fill in lorra"):
        fill("{{lorra}}", {"lora": ""})


def test_the_page_has_at_most_twelve_tables_and_all_are_generated() -> None:
    names = [name for name in PLACEHOLDER.findall(PAGE) if "." not in name]
    assert sorted(names) == sorted(read_tables(RESULTS))
    assert len(names) <= 12
    assert "|" not in PAGE


def test_the_headings_that_guides_link_to_are_there() -> None:
    assert set(re.findall(r"(?m)^## (.*)", shown(RESULTS))) >= {
        "Real computation",
        "Against DDP on uneven clusters",
        "Groups, servers and the cost of the exchange",
        "Recommenders",
        "What each mechanism gains",
    }


def test_the_templates_hold_no_measured_ratio() -> None:
    assert set(re.findall(r"(?<![\d.])\d+\.\d\d+", PAGE + HEADLINE)) == {PROMISED}


def test_the_promise_is_missed_as_the_templates_say() -> None:
    cell = placeholder_texts(read_tables(RESULTS))["article.article.step_s.ddp/groups"]
    assert float(cell.split()[0]) < float(PROMISED)
