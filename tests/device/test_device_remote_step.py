"""Parameters on a device whose optimizer is on a server of another host."""

from __future__ import annotations

import pytest
import torch
from parameter_habits import HABITS, run, train
from test_training import KIND, ROUNDING


@pytest.mark.slow
@pytest.mark.parametrize("name", ["clamps the first", "evaluates", "kept state_dict", "replaces", "kept assignment"])
def test_the_script_sees_the_new_values_and_its_writes_count(name):
    expected = train(None, HABITS[name])
    for seen in run(HABITS[name], device=KIND):
        torch.testing.assert_close(seen, expected, rtol=0, atol=ROUNDING + 1e-6)
