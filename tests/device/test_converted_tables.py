"""A converted model on a device trains as on the CPU, with the optimizers of recommenders."""

from __future__ import annotations

import copy
from functools import partial

import pytest
import torch
from test_training import KIND
from torch import nn

import hpcps.torch as ht

IDS = torch.randint(50, (36, 5), generator=torch.Generator().manual_seed(1))


def make_model() -> nn.Module:
    return nn.Sequential(nn.Embedding(50, 4, padding_idx=3), nn.Linear(4, 2))


def train(model: nn.Module, optimizer: torch.optim.Optimizer, device: str) -> dict[str, torch.Tensor]:
    for ids in IDS.split(12):
        model(ids.to(device)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return {name: value.cpu() for name, value in model.state_dict().items()}


@pytest.mark.slow
@pytest.mark.parametrize("make", [partial(ht.RowWiseAdagrad, weight_decay=0.1), partial(ht.FTRL, l1=0.01)])
@pytest.mark.parametrize("converted_on", ["cpu", KIND, "meta"])
def test_it_trains_as_on_the_cpu(converted_on: str, make: partial[torch.optim.Optimizer]) -> None:
    torch.manual_seed(0)
    original = make_model()
    model = copy.deepcopy(original).to(converted_on)
    if converted_on == "meta":
        ht.convert_embeddings(model, 50, std=1).to_empty(device=KIND).load_state_dict(original.state_dict())
    else:
        ht.convert_embeddings(model, 50).to(KIND)
    assert (model[0].weight.device.type, model[0].weight.numel()) == (KIND, 0)
    got = ht.run(lambda job: train(model, ht.DistributedOptimizer(make(model.parameters()), model, job), KIND))
    torch.testing.assert_close(got, train(original, make(original.parameters()), "cpu"))
