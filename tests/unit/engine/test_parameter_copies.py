"""Which optimizer state moves with a merge."""

from __future__ import annotations

import pytest
import torch

from hpcps.core.layout import Piece, Shard
from hpcps.engine.model.shard_parameters import ParameterCopies, ShardParameters

NUM_VALUES = 4000


def noise(seed):
    return torch.randn(NUM_VALUES, generator=torch.Generator().manual_seed(seed))


def with_state(values, **state):
    param = torch.nn.Parameter(values)
    optimizer = torch.optim.SGD([param])
    optimizer.state[param].update(state)
    return param, optimizer


@pytest.mark.parametrize(
    ("values", "state", "is_copy"),
    [
        pytest.param(noise(0), noise(0).double(), True, id="master weights"),
        pytest.param(noise(0) + 3 * noise(1), noise(0), True, id="a distant initial point"),
        pytest.param(noise(0), noise(1), False, id="a sum of gradients"),
        pytest.param(noise(0), 0.1 * noise(0), False, id="a moment of weight decay"),
        pytest.param(1 + 0.01 * noise(0), 0.9 + 0.01 * noise(1), False, id="gains beside a moment that starts at 1"),
        pytest.param(torch.zeros(NUM_VALUES), torch.zeros(NUM_VALUES), False, id="zeros"),
    ],
)
def test_a_copy_has_the_pattern_and_the_scale_of_the_parameters(values, state, is_copy):
    param, optimizer = with_state(values, other=state)
    assert len(ParameterCopies(lambda: [optimizer]).of(param)) == is_copy


def test_the_state_of_torch_is_no_copy_and_shared_state_counts_once():
    param, inner = with_state(noise(0), momentum_buffer=noise(0), slow=noise(0))
    wrapper = torch.optim.SGD([param])
    wrapper.state = inner.state
    (copy,) = ParameterCopies(lambda: [inner, wrapper]).of(param)
    assert copy is inner.state[param]["slow"]


def test_writing_the_same_values_again_leaves_the_master_weights_of_narrow_parameters():
    param, optimizer = with_state(noise(0).bfloat16(), master=noise(0))
    parameters = ShardParameters([param], lambda: [optimizer])
    pieces = (Piece(tensor=0, start=0, stop=NUM_VALUES, offset=0),)
    shard = Shard(key=0, server=0, dtype="float32", begin=0, numel=NUM_VALUES, pieces=pieces)
    for _ in range(3):
        parameters.write(shard, noise(1).numpy())
    remainder = noise(0) - noise(0).bfloat16()
    torch.testing.assert_close(optimizer.state[param]["master"], noise(1).bfloat16() + remainder)
