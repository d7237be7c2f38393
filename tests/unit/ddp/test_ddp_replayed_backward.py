"""A loss whose backward pass runs the model again, as the cached losses of Sentence Transformers do."""

import contextlib

import pytest
import torch
from ddp_ranks import flat, make_dataset, make_model, with_hpcps, with_torch


@pytest.mark.parametrize("unused", [False, True])
def test_only_the_last_nested_pass_reduces(unused):
    def script(rank):
        net = make_model()
        if unused:
            net.register_parameter("unused", torch.nn.Parameter(torch.ones(3).double()))
        model = rank.wrap(net, find_unused_parameters=unused)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for x in make_dataset(32, seed=rank.index).tensors[0].split(8):

            def replay(_, x=x):
                with torch.enable_grad():
                    for number, part in enumerate(x.split(4)):
                        with contextlib.nullcontext() if number else model.no_sync():
                            model(part).square().mean().backward()

            loss = torch.zeros((), requires_grad=True)
            loss.register_hook(replay)
            rank.backward(loss * 1)
            optimizer.step()
            optimizer.zero_grad()
        return flat(model)

    torch.testing.assert_close(with_hpcps(script).results, with_torch(script), atol=1e-6, rtol=0)
