"""A step in slices on several threads has the bits of a step on one."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from hpcps.engine.server.rules import ELEMENTWISE
from hpcps.engine.server.sliced_step import step_in_slices

SIZES = (1, 300_001, 0, 77, 150_003)
OPTIONS = {"SGD": {"momentum": 0.9}, "RMSprop": {"momentum": 0.5, "centered": True}, "Adam": {"amsgrad": True}}


@pytest.fixture(autouse=True)
def _restore_threads():
    before = torch.get_num_threads()
    yield
    torch.set_num_threads(before)


def train(kind, *, num_threads, foreach=False):
    """Return the parameters with their state, and torch's thread count in each call of the step."""
    generator = torch.Generator().manual_seed(0)
    params = [torch.randn(size, generator=generator) for size in SIZES]
    groups = [{"params": params[:2]}, {"params": params[2:], "lr": 0.03}]
    optimizer = getattr(torch.optim, kind)(groups, lr=0.01, foreach=foreach, **OPTIONS.get(kind, {}))
    counts = []

    def step(each):
        counts.append(torch.get_num_threads())
        each.step()

    for number in range(4):
        for param in params:
            param.grad = torch.randn(param.shape, generator=generator)
        if number == 2:
            params[3].grad = None
        torch.set_num_threads(num_threads if number else 1)
        step_in_slices(optimizer, step)
    return (params, optimizer.state_dict()["state"]), counts


@pytest.mark.slow
@pytest.mark.parametrize("foreach", [False, True])
@pytest.mark.parametrize("kind", ELEMENTWISE)
def test_slices_keep_the_bits_of_values_and_state(kind, foreach):
    got, counts = train(kind, num_threads=3, foreach=foreach)
    torch.testing.assert_close(got, train(kind, num_threads=1, foreach=foreach)[0], rtol=0, atol=0)
    assert counts == [1] * (1 + 3 * 3)


def test_other_threads_keep_their_count():
    train("NAdam", num_threads=2)
    with ThreadPoolExecutor(1) as pool:
        assert torch.get_num_threads() == pool.submit(torch.get_num_threads).result() == 2
