"""With the optimizer on a server of another host, a script sees the values that it would in one process."""

from __future__ import annotations

import pytest
import torch
from parameter_habits import CPU_HABITS, HABITS, run, train


@pytest.mark.parametrize("name", [*HABITS, *CPU_HABITS])
def test_the_script_sees_the_new_values_and_its_writes_count(name):
    habit = (HABITS | CPU_HABITS)[name]
    torch.testing.assert_close(run(habit), [train(None, habit)] * 2)


def set_rate(model, optimizer, step):
    optimizer.param_groups[0]["lr"] = 0.2 / (1 + step)


def halve_gradients(model, optimizer, step):
    for param in model.parameters() if step >= 3 else ():
        param.grad.data.mul_(0.5)


@pytest.mark.parametrize(
    ("before_step", "gradients"), [(set_rate, "replicated"), (set_rate, "sharded"), (halve_gradients, "replicated")]
)
def test_changes_between_backward_and_step_count(before_step, gradients):
    hosts = {0: 0, 1: 1, 2: 1, 3: 2}
    found = run(HABITS["nothing"], before_step=before_step, gradients=gradients, num_workers=3, hosts=hosts)
    torch.testing.assert_close(found, [train(None, HABITS["nothing"], before_step=before_step)] * 3)
