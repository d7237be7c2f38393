"""The performance page and the README show the stored results. test_pages.py checks that they are current."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest
from pages import text_of
from performance_page import PLACEHOLDER, RESULTS, performance_files
from race_results import Series, add_series, write_race
from result_tables import read_tables

TEMPLATES = text_of("docs/performance.md.in") + text_of("docs/headline.md.in")


@pytest.fixture
def results(tmp_path: Path) -> Path:
    """The stored results, without any of the race."""
    folder = shutil.copytree(RESULTS, tmp_path / "results")
    write_race({}, folder / "race.json")
    return folder


def store(results: Path, step_ms: dict[str, list[float]]) -> None:
    series = Series(date="2030-01-01", num_runs=max(map(len, step_ms.values())), step_ms=step_ms)
    add_series("mixed", series, results / "race.json")


def shown(results: Path, name: str = "performance.md") -> str:
    return next(text for path, text in performance_files(results).items() if path.name == name)


def test_a_series_reaches_the_page_and_the_readme(results: Path) -> None:
    store(results, {"ddp-fp16": [400, 200, 250], "int8": [200, 220, 300]})
    assert "| mixed | 250 (200 to 400) | 220 (200 to 300) | 1.14 (0.83 to 2.00) | – | 3 runs |" in shown(results)
    assert "| 1.14 (0.83 to 2.00) | 3 runs |" in shown(results, "README.md")


def test_no_ratio_joins_two_series(results: Path) -> None:
    store(results, {"ddp-fp16": [400]})
    store(results, {"int8": [200]})
    assert "| mixed | – | 200 | – | – | one run |" in shown(results)


def test_a_row_is_from_the_newest_series_that_has_its_contestants(results: Path) -> None:
    store(results, {"ddp": [900], "ddp-tuned": [900], "lossless": [900]})
    store(results, {"ddp": [600], "ddp-tuned": [500], "lossless": [400]})
    store(results, {"ddp-tuned": [100], "lossless": [100]})
    assert "| mixed | 600 | 500 | 400 | 1.50 | 1.25 | one run |" in shown(results)


def test_a_median_without_its_runs_has_no_range(results: Path) -> None:
    series = Series(date="2030-01-01", num_runs=3, transcribed=True, median_step_ms={"ddp": 600, "lossless": 400})
    add_series("mixed", series, results / "race.json")
    assert "| mixed | 600 | – | 400 | 1.50 | – | 3 runs, no range recorded |" in shown(results)


def test_the_readme_and_its_picture_follow_a_transcribed_figure(results: Path) -> None:
    path = results / "real.toml"
    path.write_text(re.sub(r'value = [\d.]+(?=.*"lora_gain")', "value = 1.90", path.read_text()))
    assert "1.90 times the throughput" in shown(results, "README.md")
    assert "1.90×" in shown(results, "throughput.svg")


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"lora_gain"', '"other"', "real.lora_gain.* is not in the stored results"),
        ('"short_time"', '"lora_gain"', "real.lora_gain twice"),
        ('"Script", ', "", "a row of lora has 4 cells, need 3"),
    ],
)
def test_a_mistake_in_a_stored_file_is_named(results: Path, old: str, new: str, message: str) -> None:
    path = results / "real.toml"
    path.write_text(path.read_text().replace(old, new))
    with pytest.raises(ValueError, match=message):
        performance_files(results)


def test_every_transcribed_figure_is_shown() -> None:
    used = set(PLACEHOLDER.findall(TEMPLATES))
    for key, table in read_tables(RESULTS).items():
        file = key.partition(".")[0]
        assert file == "race" or (key if table.rows else f"{key}.source") in used
        assert {f"{file}.{name}" for name in table.notes} <= used


def test_the_templates_hold_no_ratio() -> None:
    assert re.findall(r"(?<![\d.])\d+\.\d\d+", TEMPLATES) == []
