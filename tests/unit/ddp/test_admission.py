"""The test that admits a module leaves no trace, whatever its verdict."""

import contextlib
import random

import numpy as np
import pytest
import torch
from ddp_ranks import NUM_FEATURES, _rank, make_model
from torch import nn

from hpcps.ddp.rows.admission import admit
from hpcps.ddp.rows.calls import Call, Refusal


class Layer(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function
        self.scale = nn.Parameter(torch.ones(12))
        self.register_buffer("mean", torch.zeros(12))
        self.generator = torch.Generator().manual_seed(0)
        self.counts = [0]

    def forward(self, x):
        return self.function(self, x * self.scale)


def draws(layer, x):
    return x * random.random() * np.random.rand() + torch.randn_like(x) + torch.rand(12, generator=layer.generator)


def rebinds_a_buffer(layer, x):
    layer.mean = 0.9 * layer.mean + 0.1 * x.detach().mean(0)
    return x


def writes_a_parameter(layer, x):
    layer.scale.data.mul_(0.5)
    return x


def counts(layer, x):
    layer.counts.append(len(x))
    return x


def fails_late(layer, x):
    return draws(layer, x).view(20, 12)


CASES = {
    "dropout": (lambda: nn.Dropout(0.5), ""),
    "BatchNorm": (lambda: nn.BatchNorm1d(12), ""),
    "all generators": (lambda: Layer(draws), ""),
    "spectral norm": (lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(12, 12)), "writes to"),
    "a buffer in place": (lambda: Layer(lambda layer, x: x - layer.mean.add_(1)), "writes to"),
    "a rebound buffer": (lambda: Layer(rebinds_a_buffer), "keeps a count or values"),
    "a parameter in place": (lambda: Layer(writes_a_parameter), "writes to"),
    "a list": (lambda: Layer(counts), "keeps a count or values"),
    "an error": (lambda: Layer(fails_late), "fails for a part"),
}


def state_of(model, x):
    layers = [each for each in model.modules() if isinstance(each, Layer)]
    tensors = [*model.parameters(), *model.buffers()]
    values = [x, *tensors, *(each.grad for each in tensors), torch.get_rng_state()]
    values += [each.generator.get_state() for each in layers]
    return (
        [each if each is None else each.tolist() for each in values],
        [(id(each), each._version) for each in tensors],
        [each.training for each in model.modules()],
        [list(each.counts) for each in layers],
        random.getstate(),
        [np.asarray(each).tolist() for each in np.random.get_state()],
    )


@pytest.mark.parametrize("has_gradients", [False, True])
@pytest.mark.parametrize("name", CASES)
def test_parameters_buffers_gradients_and_generators_are_unchanged(name, has_gradients):
    make, reason = CASES[name]
    model = make_model(make())
    x = torch.randn(20, NUM_FEATURES, dtype=torch.float64)
    if has_gradients:
        for param in model.parameters():
            param.grad = torch.randn_like(param)
    group = _rank(torch.distributed.HashStore(), 0, 1).group
    before = state_of(model, x)
    with pytest.raises(Refusal, match=reason) if reason else contextlib.nullcontext():
        admission = admit(model, model.forward, Call(model, ((x,), {})), group=group)
        admission.replay(admission.rows, {})
    assert state_of(model, x) == before
