"""Generated scripts under ``hpcps launch --ddp``: nothing differs from torchrun, and what is separable is balanced."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
from script_checks import faults, summary
from script_choices import choose
from script_runs import run_both
from script_seeds import NUM_SCRIPTS, seeds


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", seeds(int(os.environ.get("HPCPS_GENERATED_SCRIPTS", NUM_SCRIPTS))))
def test_a_script_is_right_and_balanced(seed: int, tmp_path: Path) -> None:
    choices = choose(seed)
    if choices.device == "mock" and not shutil.which("g++"):
        pytest.skip("the mock device needs g++")
    print(f"python tests/generated/one_seed.py --run {seed}\n{choices}")
    run, oracle = run_both(choices, tmp_path)
    print(summary(choices, run, oracle))
    assert faults(choices, run, oracle) == []
