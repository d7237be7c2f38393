"""Each program has torchrun's parameters and logged metrics, and is balanced as the table and the documentation say.

No driver has dropout, random augmentation or BatchNorm that trains, whose results depend on where a row is computed.
"""

from __future__ import annotations

import math
import re
from importlib import metadata
from pathlib import Path

import pytest
from launching import ROOT
from program_runs import (
    DRIVERS,
    FURTHER_LISTS,
    HERE,
    LIMIT_S,
    TORCHRUN,
    Run,
    download,
    run_driver,
    under_hpcps,
    under_torchrun,
)
from program_table import PROGRAMS, TOLERANCE_FRAC, Program

MIN_RATIO = 1.5
"""Of the workers' rows. It stays below the prior's 3, because the first steps are even."""


@pytest.fixture(params=PROGRAMS, ids=lambda each: each.name)
def program(request: pytest.FixtureRequest, libraries: Path) -> Program:
    download(request.param.name, libraries)
    return request.param


@pytest.mark.timeout(2 * LIMIT_S + 30)
@pytest.mark.slow
def test_program(program: Program, libraries: Path, verdicts: dict[str, str]) -> None:
    verdicts[program.name] = "wrong"  # also after a crash or a hang
    theirs = under_torchrun(program.name, libraries)
    ours = under_hpcps(program.name, libraries)
    assert ours.error_frac(theirs) < program.tolerance_frac, ours.output
    assert all(theirs.metrics), "a rank has logged nothing"
    errors = ours.metric_errors_frac(theirs)
    assert {name: error for name, error in errors.items() if error >= program.tolerance_frac} == {}, ours.output
    assert sum(ours.num_rows) == sum(theirs.num_rows) > 0, ours.output

    fast, slow = ours.num_rows
    is_balanced = fast >= MIN_RATIO * slow
    verdicts[program.name] = "balanced" if is_balanced else "even"
    if program.how == "nothing":
        assert ours.num_rows == theirs.num_rows, ours.output
    else:
        assert is_balanced, f"{fast} and {slow} rows\n{ours.output}"
    assert program.logs in ours.output, ours.output


@pytest.mark.slow
@pytest.mark.timeout(2 * LIMIT_S + 30)
@pytest.mark.parametrize(
    ("name", "least_frac"),
    [
        *((name, 10 * TOLERANCE_FRAC) for name in ("trl_sft", "fsdp2")),
        *((each.name, 2 * each.tolerance_frac) for each in PROGRAMS if each.tolerance_frac > TOLERANCE_FRAC),
    ],
)
def test_a_wrong_weight_exceeds_the_tolerance(name: str, least_frac: float, libraries: Path, tmp_path: Path) -> None:
    skewed = run_driver(name, [*TORCHRUN, str(HERE / "wrong_weights.py")], libraries=libraries, folder=tmp_path)
    assert skewed.error_frac(under_torchrun(name, libraries)) > least_frac


@pytest.mark.parametrize(
    ("logged", "expected"),
    [
        ({"loss": [4.0, 2.0], "clipped": [0.0]}, {}),
        ({"loss": [4.0, 3.0], "clipped": [0.0]}, {"loss of rank 1": 0.25}),
        ({"loss": [4.0, math.nan], "clipped": [0.1]}, {"loss of rank 1": math.inf, "clipped of rank 1": math.inf}),
        ({"loss": [4.0]}, {"loss of rank 1": math.inf, "clipped of rank 1": math.inf}),
        ({"loss": [4.0, 2.0], "clipped": [0.0], "tokens": [9.0]}, {"tokens of rank 1": math.inf}),
    ],
)
def test_a_wrong_metric_on_the_last_rank_is_found(logged: dict[str, list[float]], expected: dict[str, float]) -> None:
    right = {"loss": [4.0, 2.0], "clipped": [0.0]}
    ours, theirs = (Run(final=[], moved=[], metrics=[right, each], num_rows=[], output="") for each in (logged, right))
    assert {name: error for name, error in ours.metric_errors_frac(theirs).items() if error} == expected


def test_the_table_has_every_driver() -> None:
    assert {f"train_{each.name}.py" for each in PROGRAMS} == {each.name for each in DRIVERS.glob("train_*.py")}


def test_the_page_agrees_with_the_table() -> None:
    lists = "".join((HERE / f"{each}.txt").read_text() for each in {"libraries", *FURTHER_LISTS.values()})
    pins = dict(re.findall(r"^([\w-]+)==(\S+)", lists, re.MULTILINE))
    expected = {}
    for program in PROGRAMS:
        version = pins.get(program.library) or metadata.version(program.library).partition("+")[0]
        expected[program.title] = (f"{program.library} {version}", program.how)
    page = (ROOT / "docs/how-to/supported-programs.md").read_text()
    rows = re.findall(r"^\| (.+?) \| (\S+ [\d.]+) \| .+? \| \**([^:|*]+?)\**(?::.*)? \|$", page, re.MULTILINE)
    assert {title: (version, how) for title, version, how in rows} == expected
