"""Listeners are added and removed while optimizers step."""

from __future__ import annotations

import pytest
import torch

from hpcps.engine.intercept.optimizer_hooks import AFTER_STEP, BEFORE_STEP


@pytest.mark.parametrize("hook", [BEFORE_STEP, AFTER_STEP], ids=["before", "after"])
def test_listeners_may_change_during_a_step(hook):
    calls = []

    def first(_):
        calls.append("first")
        hook.remove(first)
        hook.add(third)

    def second(_):
        calls.append("second")

    def third(_):
        calls.append("third")

    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
    hook.add(first)
    hook.add(second)
    optimizer.step()
    optimizer.step()
    hook.remove(second)
    hook.remove(third)
    optimizer.step()
    assert calls == ["first", "second", "second", "third"]
