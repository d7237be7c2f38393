"""Each program ends with torchrun's parameters, and is balanced or even as the table and the documentation say.

torchrun is the oracle for all of them, because no driver's result depends on the split: there is no dropout, no random
augmentation and no BatchNorm that trains, and a mean over tokens divides by those of all ranks. A loss that couples
samples (in-batch negatives, GRPO, YOLO) may only be run on torchrun's own batches.
"""

from __future__ import annotations

import re
from importlib import metadata
from pathlib import Path

import pytest
from launching import ROOT
from program_runs import DRIVERS, FURTHER_LISTS, HERE, LIMIT_S, TORCHRUN, run_driver, under_hpcps, under_torchrun
from program_table import PROGRAMS, TOLERANCE_FRAC, Program

MIN_RATIO = 1.5
"""Of the workers' samples. It stays below the prior's 3, because the first steps are even."""


@pytest.mark.timeout(2 * LIMIT_S + 30)
@pytest.mark.slow
@pytest.mark.parametrize(
    "program",
    PROGRAMS,
    ids=lambda each: each.name,
)
def test_program(program: Program, libraries: Path, verdicts: dict[str, str]) -> None:
    verdicts[program.name] = "wrong"  # also after a crash or a hang
    theirs = under_torchrun(program.name, libraries)
    ours = under_hpcps(program.name, libraries)
    assert ours.error_frac(theirs) < program.tolerance_frac, ours.output
    assert sum(ours.num_samples) == sum(theirs.num_samples) > 0, ours.output

    fast, slow = ours.num_samples
    is_balanced = fast >= MIN_RATIO * slow
    verdicts[program.name] = "balanced" if is_balanced else "even"
    if program.how == "nothing":
        assert ours.num_samples == theirs.num_samples, ours.output
    else:
        assert is_balanced, f"{fast} and {slow} samples\n{ours.output}"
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
