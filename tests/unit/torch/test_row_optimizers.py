"""``FTRL`` and ``RowWiseAdagrad`` on ordinary parameters. tests/native compares them with the servers' rules."""

from __future__ import annotations

from functools import partial

import pytest
import torch

import hpcps.torch as ht
from hpcps.torch import optim


@pytest.mark.parametrize("make", [partial(ht.FTRL, l1=0.1, l2=0.1), partial(ht.RowWiseAdagrad, weight_decay=0.1)])
@pytest.mark.parametrize("shape", [(), (101,), (37, 3), (3, 50)])
def test_an_update_in_blocks_equals_that_of_the_whole_parameter(make, shape, monkeypatch):
    def train():
        generator = torch.Generator().manual_seed(0)
        param = torch.nn.Parameter(torch.randn(shape, generator=generator))
        optimizer = make([param])
        for _ in range(3):
            param.grad = torch.randn(shape, generator=generator)
            optimizer.step()
        return param, optimizer.state[param]

    whole = train()
    monkeypatch.setattr(optim, "_BLOCK_ELEMS", 8)
    torch.testing.assert_close(train(), whole)
