"""Small training scripts in every pair of habits, beside plain PyTorch on the pooled batches: on any kind of device.

Each ends with the parameters of plain PyTorch, or is refused with a message; none hangs, none is silently another.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any

import torch
from ranks import run_ranks
from torch import nn
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.config import CommConfig, RunConfig
from hpcps.errors import HpcpsError
from hpcps.policy.config import StalenessConfig
from hpcps.worker.job import Job

__all__ = ["HABITS", "check", "covering", "text"]

BATCH, EPOCHS = 12, 2


class Plain(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(6, 40), nn.Linear(40, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(torch.tanh(self.first(x)))


class Tied(Plain):
    """One matrix by two names, in two places."""

    def __init__(self) -> None:
        super().__init__()
        self.middle, self.again = nn.Linear(40, 40), nn.Linear(40, 40)
        self.again.weight = self.middle.weight

    def to(self, *place: Any) -> Tied:
        super().to(*place)
        self.again.weight = self.middle.weight  # torch makes two of them on devices that it does not know itself
        return self

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(torch.tanh(self.again(torch.tanh(self.middle(self.first(x))))))


class Frozen(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.first.requires_grad_(False)


class Unused(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.other = nn.Linear(40, 40)


class Mixed(Plain):
    """Parameters of two types."""

    def __init__(self) -> None:
        super().__init__()
        self.last.double()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(torch.tanh(self.first(x)).double()).to(x.dtype)


class Reused(Plain):
    """A layer that is called three times."""

    def __init__(self) -> None:
        super().__init__()
        self.middle = nn.Linear(40, 40)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.first(x)
        for _ in range(3):
            x = torch.tanh(self.middle(x))
        return self.last(x)


HABITS: Mapping[str, Sequence[Any]] = MappingProxyType(
    {
        "mode": ("sync", "hybrid", "async"),
        "num_workers": (2, 3, 1),
        "model": (Plain, Tied, Frozen, Unused, Mixed, Reused),
        "optimizer": ("SGD", "Adam", "AdamW", "RMSprop", "Adagrad"),
        "precision": ("float32", "autocast", "scaler"),
        "accumulate": ("no", "no_sync", "calls"),
        "clip": ("no", "max_grad_norm", "optimizer", "torch"),
        "gradients": ("whole", "owned"),
        "tail": (0, 1, 7),
        "schedule": ("no", "OneCycleLR"),
    }
)


def covering(habits: Mapping[str, Sequence[Any]]) -> list[dict[str, Any]]:
    """Few scripts in which every two values of different habits meet."""
    names = list(habits)
    left = {(one, a, two, b) for one, two in itertools.combinations(names, 2) for a in habits[one] for b in habits[two]}
    cases = []
    while left:
        case: dict[str, Any] = {}
        one, a, two, b = min(left, key=str)
        case |= {one: a, two: b}
        for name in names:
            if name not in case:
                case[name] = max(
                    habits[name], key=lambda value: sum(met(case, name, value, other) in left for other in case)
                )
        left -= {(one, case[one], two, case[two]) for one, two in itertools.combinations(names, 2)}
        cases.append({name: case[name] for name in names})
    return cases


def met(case: Mapping[str, Any], name: str, value: Any, other: str) -> tuple[str, Any, str, Any]:
    """A pair of values, by the order of the habits."""
    order = list(HABITS)
    if order.index(name) < order.index(other):
        return name, value, other, case[other]
    return other, case[other], name, value


def text(case: Mapping[str, Any]) -> str:
    return "-".join(value.__name__ if isinstance(value, type) else str(value) for value in case.values())


def data(tail: int) -> TensorDataset:
    inputs = torch.randn(8 * BATCH + tail, 6, generator=torch.Generator().manual_seed(5))
    return TensorDataset(inputs, torch.sin(inputs.sum(1, keepdim=True)))


def make_model(kind: type[Plain]) -> nn.Module:
    model, generator = kind(), torch.Generator().manual_seed(6)
    with torch.no_grad():
        for param in model.parameters():
            param.copy_(0.3 * torch.randn(param.shape, generator=generator))
    return model


def script(
    model: nn.Module,
    optimizer: Any,
    batches: Callable[[], Iterable[list[torch.Tensor]]],
    case: Mapping[str, Any],
    *,
    num_batches: int,
) -> None:
    """The user's loop, the same for both; only the last lines of a step know whose optimizer it is."""
    ours = isinstance(optimizer, ht.DistributedOptimizer)
    device = next(model.parameters()).device
    scaler = torch.amp.GradScaler(device.type, init_scale=64.0, enabled=case["precision"] == "scaler")
    narrow = case["precision"] == "autocast"
    steps_per_epoch = math.ceil(num_batches / 2) if case["accumulate"] != "no" else num_batches
    schedule = None
    if case["schedule"] != "no":
        schedule = torch.optim.lr_scheduler.OneCycleLR(
            optimizer, 0.02, epochs=EPOCHS, steps_per_epoch=steps_per_epoch, cycle_momentum=False
        )
    for _ in range(EPOCHS):
        for index, (x, y) in enumerate(batches()):
            last = case["accumulate"] == "no" or index % 2 == 1 or index == num_batches - 1
            apart = ours and not last and case["accumulate"] == "no_sync"
            with optimizer.no_sync() if apart else contextlib.nullcontext():
                with torch.autocast(device.type, torch.bfloat16) if narrow else contextlib.nullcontext():
                    out = model(x.to(device))
                scaler.scale(((out.float() - y.to(device)) ** 2).mean()).backward()
            if not last:
                continue
            scaler.unscale_(optimizer)
            if case["clip"] in ("optimizer", "max_grad_norm") and not ours:
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            elif case["clip"] == "optimizer":
                optimizer.clip_grad_norm_(0.5)
            elif case["clip"] == "torch":
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            if schedule is not None:
                schedule.step()


def check(case: Mapping[str, Any], *, device: str = "cpu", late: float = 0.5) -> None:
    """Train, on a device for each worker, and compare.

    Args:
        case: a value for each habit.
        device: the kind of device.
        late: part of the way that workers who do not wait for each other may end beside plain PyTorch.
    """
    dataset = data(case["tail"])
    num_batches = math.ceil(len(dataset) / BATCH)

    def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
        kind: Any = getattr(torch.optim, case["optimizer"])
        return kind([param for param in model.parameters() if param.requires_grad], lr=0.01, weight_decay=0.01)

    def worker(job: Job) -> torch.Tensor:
        model = make_model(case["model"]).to(torch.device(device, job.worker_index) if device != "cpu" else device)
        optimizer = ht.DistributedOptimizer(
            make_optimizer(model),
            model,
            job,
            gradients=case["gradients"],
            max_grad_norm=0.5 if case["clip"] == "max_grad_norm" else None,
        )
        loader = ht.DistributedLoader(dataset, BATCH, job, shuffle=False)
        assert len(loader) == num_batches
        script(model, optimizer, lambda: loader, case, num_batches=num_batches)
        job.finish()
        return nn.utils.parameters_to_vector(param.detach().cpu().double() for param in model.parameters())

    config = RunConfig(
        sync_mode=case["mode"],
        sync_group_size=1 if case["mode"] == "hybrid" else 0,
        comm=CommConfig(shard_bytes=1024),
        staleness=StalenessConfig(decay="none"),
    )
    try:
        results = run_ranks(worker, num_workers=case["num_workers"], config=config, timeout_s=20).results
    except HpcpsError as error:
        assert str(error).startswith("cannot use p.grad in"), error
        assert (case["gradients"] == "owned" and "torch" in case["clip"]) or case["accumulate"] == "calls"
        return
    model = make_model(case["model"])
    before = nn.utils.parameters_to_vector(param.detach().double() for param in model.parameters())
    inputs, targets = dataset.tensors
    pooled = [list(batch) for batch in zip(inputs.split(BATCH), targets.split(BATCH), strict=True)]
    script(model, make_optimizer(model), lambda: pooled, case, num_batches=num_batches)
    expected = nn.utils.parameters_to_vector(param.detach().double() for param in model.parameters())
    moved = (expected - before).norm()
    together = case["mode"] == "sync" or case["num_workers"] == 1
    late = 1.5 if case["optimizer"] == "RMSprop" else late
    limit = late if not together else 0.05 if case["precision"] == "autocast" else 2e-3
    for params in results:
        assert torch.equal(params, results[0])
        assert (params - expected).norm() <= limit * moved
