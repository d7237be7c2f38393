"""What is left of a script's writes when its worker gives back the merged values."""

from __future__ import annotations

import pytest
import torch

from hpcps.core.layout import Piece, Shard
from hpcps.engine.model.shard_parameters import ShardParameters

NUM_VALUES = 4000
PIECE = Piece(tensor=0, start=0, stop=NUM_VALUES, offset=0)
SHARD = Shard(key=0, server=0, dtype="float32", begin=0, numel=NUM_VALUES, pieces=(PIECE,))

pytestmark = pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])


def noise(seed):
    return torch.randn(NUM_VALUES, generator=torch.Generator().manual_seed(seed))


def write_while_lent(dtype, write):
    """Return the group's values, the lent ones, those that the script has left, and those at the end."""
    own = noise(0).to(dtype)
    param = torch.nn.Parameter(own.clone())
    give_back = ShardParameters([param]).lend([(SHARD, (noise(0) + 0.1 * noise(1)).numpy())], skipped=())
    lent = param.detach().clone()
    written = write(param.data).clone()
    give_back()
    return own, lent, written, param.detach()


@pytest.mark.parametrize(
    "write",
    [lambda values: values.clamp_(-3, 3), lambda values: values.masked_fill_(values.abs() < 0.1, 0)],
    ids=["clamp", "pruning"],
)
def test_a_small_write_stays(dtype, write):
    own, lent, written, found = write_while_lent(dtype, write)
    is_written = written != lent
    assert is_written.any() and torch.equal(found, written.where(is_written, own))


@pytest.mark.parametrize("beta", [0.9, 0.98])
def test_the_rounding_of_a_schedule_free_optimizer_is_no_write(dtype, beta):
    z = (noise(0) + noise(2)).to(dtype)
    own, lent, written, found = write_while_lent(dtype, lambda values: values.lerp_(z, 1 - 1 / beta).lerp_(z, 1 - beta))
    assert not torch.equal(written, lent) and torch.equal(found, own)
