"""Models with tied, frozen, unused or unusual parameters train as in a single process."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from pooled_training import (
    UNEVEN,
    Optimizers,
    adam,
    alike,
    alone,
    dataset,
    difference,
    mlp,
    pooled,
    sgd,
    square,
    trained,
)
from ranks import run_ranks
from torch import nn

from hpcps.runtime.job import Job

pytestmark = pytest.mark.usefixtures("both_places")


class Tied(nn.Module):
    """A layer used twice, by two names."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(8, 8)
        self.second = nn.Linear(8, 8)
        self.second.weight = self.first.weight
        self.last = nn.Linear(8, 4)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(torch.tanh(self.second(torch.tanh(self.first(x)))))


class Frozen(nn.Module):
    """A frozen layer before a trained one, and an empty parameter."""

    def __init__(self) -> None:
        super().__init__()
        self.fixed = nn.Linear(8, 8)
        self.fixed.requires_grad_(False)
        self.empty = nn.Parameter(torch.empty(0))
        self.last = nn.Linear(8, 4)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(torch.tanh(self.fixed(x))) + self.empty.sum()


class Unused(nn.Module):
    """A layer that no forward uses; weight decay must not touch it."""

    def __init__(self) -> None:
        super().__init__()
        self.unused = nn.Linear(8, 8)
        self.last = nn.Linear(8, 4)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(x)


class Strided(nn.Module):
    """Parameters whose memory is not in logical order."""

    def __init__(self) -> None:
        super().__init__()
        self.conv = nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last)
        self.last = nn.Linear(3, 4)
        self.last.weight = nn.Parameter(torch.randn(3, 4).t())

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(torch.tanh(self.conv(x.view(-1, 2, 2, 2)).flatten(1)))


class Complex(nn.Module):
    """Complex and real parameters in one model."""

    def __init__(self) -> None:
        super().__init__()
        self.phase = nn.Parameter(torch.randn(8, 6, dtype=torch.complex64))
        self.last = nn.Linear(6, 4)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last((x.to(torch.complex64) @ self.phase).abs())


def decayed(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, weight_decay=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Tied, Frozen, Unused, Strided, Complex])
@pytest.mark.parametrize("make_optimizer", [decayed, adam], ids=["sgd", "adam"])
def test_models_of_unusual_form_equal_one_process(kind: Callable[[], nn.Module], make_optimizer: Optimizers) -> None:
    data = dataset(num_samples=90)
    strides: list[object] = []

    def after(model: nn.Module, job: Job) -> None:
        strides.append([param.stride() for param in model.parameters()])
        if isinstance(model, Tied):
            assert model.first.weight is model.second.weight

    worker = trained(alike(kind), make_optimizer, data, after_model=after)
    outcome = run_ranks(worker, num_workers=2, num_servers=2, config=UNEVEN[2])
    model = alike(kind)()
    plain_strides = [param.stride() for param in model.parameters()]
    expected = alone(model, make_optimizer(model), data)
    for params in outcome.results:
        assert difference(params, expected) <= (1e-5 if make_optimizer is decayed else 1e-4)
    assert strides == [plain_strides] * 2
    if kind is Unused:
        assert torch.equal(outcome.results[0][0], alike(kind)().unused.weight)


def test_a_parameter_that_joins_late_begins_its_step_count_then() -> None:
    """Adam's first step moves by the rate; with a step count that had run on it would move by less."""
    data = dataset(num_samples=64)

    def late(model: Unused, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        model.calls = getattr(model, "calls", 0) + 1
        return square(model, model.unused(x) if model.calls > 2 else x, y)

    outcome = run_ranks(
        trained(alike(Unused), adam, data, loss=late, epochs=1), num_workers=2, num_servers=1, config=UNEVEN[2]
    )
    model = alike(Unused)()
    expected = alone(model, adam(model), data, loss=late, epochs=1)
    assert difference(outcome.results[0], expected) <= 1e-5


@pytest.mark.slow
def test_a_branch_that_only_one_worker_uses() -> None:
    """The mean gradient of the group has the branch's part from that worker alone, as in the pooled batch."""
    data = dataset(num_samples=96)

    def branch(model: Unused, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        """Samples with a positive first feature go through the branch, so a batch may have none."""
        chosen = x[:, 0] > 1.0
        out = model.last(x)
        if bool(chosen.any()):
            extra = torch.zeros_like(out)
            extra[chosen] = model.unused(x[chosen])[:, :4]
            out = out + extra
        return ((out - y) ** 2).mean()

    worker = trained(alike(Unused), decayed, data, loss=branch, batch=6)
    outcome = run_ranks(worker, num_workers=2, num_servers=2, config=UNEVEN[2])
    model = alike(Unused)()
    expected = alone(model, decayed(model), data, loss=branch, batch=6)
    assert difference(outcome.results[0], expected) <= 1e-5


def test_bfloat16_parameters_are_rounded_copies_of_float32_masters() -> None:
    """Servers hold float32; one process with a float32 master gives the same within bfloat16's last place."""
    data = dataset(num_samples=64)

    def make() -> nn.Module:
        return mlp().to(torch.bfloat16)

    def loss(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        return square(model, x.to(torch.bfloat16), y.to(torch.bfloat16)).float()

    outcome = run_ranks(trained(make, sgd, data, loss=loss), num_workers=2, num_servers=1, config=UNEVEN[2])
    assert all(param.dtype == torch.bfloat16 for param in outcome.results[0])
    model = make()
    masters = [param.detach().float().requires_grad_() for param in model.parameters()]
    optimizer = torch.optim.SGD(masters, lr=0.05, momentum=0.9)
    for x, y in pooled(data):
        model.zero_grad()
        loss(model, x, y).backward()
        for master, param in zip(masters, model.parameters(), strict=True):
            master.grad = param.grad.float()
        optimizer.step()
        for master, param in zip(masters, model.parameters(), strict=True):
            param.data.copy_(master)
    got = [param.float() for param in outcome.results[0]]
    # gradients are rounded to 8 bits in each worker: a part in 256 of a parameter that moved by about 1
    assert difference(got, [param.detach().float() for param in model.parameters()]) <= 2e-2
    assert difference(outcome.results[0], outcome.results[1]) == 0.0
