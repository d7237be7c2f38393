"""Generated scripts under ``hpcps launch --ddp``: nothing differs from torchrun, and they are balanced."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from script_checks import faults, summary
from script_choices import choose
from script_runs import run_both
from script_seeds import COVERING_SEEDS, seeds
from soak import SOAK


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "seed", seeds(500 if SOAK else 60), ids=lambda seed: f"covering-{seed}" if seed in COVERING_SEEDS else seed
)
def test_a_script_is_right_and_balanced(seed: int, tmp_path: Path) -> None:
    choices = choose(seed)
    if choices.device == "mock" and not shutil.which("g++"):
        pytest.skip("the mock device needs g++")
    print(f"python tests/generated/one_seed.py --run {seed}\n{choices}")
    run, oracle = run_both(choices, tmp_path)
    print(summary(choices, run, oracle))
    assert faults(choices, run, oracle) == []
