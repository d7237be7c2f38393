"""Parameters on a device that arrive during the next forward pass."""

from __future__ import annotations

import pytest
import torch
from pipeline_cases import HABITS, LATE_STEP, run, train
from test_training import KIND, ROUNDING


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["clamps the first", "constructor", "evaluates", "kept state_dict", "replaces", "kept assignment", "dlpack"]
)
@pytest.mark.parametrize("pipeline", [True, False])
def test_the_script_sees_the_new_values_and_its_writes_count(name, pipeline):
    expected, _ = train(None, HABITS[name])
    for seen, num_pending in run(HABITS[name], device=KIND, pipeline=pipeline):
        torch.testing.assert_close(seen, expected, rtol=0, atol=ROUNDING + 1e-6)
        assert num_pending[LATE_STEP] == 6 * pipeline
