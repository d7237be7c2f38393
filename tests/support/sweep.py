"""Small training scripts in every pair of habits, beside plain PyTorch on the pooled batches: on any kind of device.

Each ends with the parameters of plain PyTorch, or is refused with a message; none hangs, none is silently another.

With several groups the parameters depend on the order of the pushes, which the host's load decides. Such a case must
apply every sample's weight once and lower the loss. It then runs again in lockstep, where it must equal plain PyTorch.
Groups with local steps do that under plain SGD, with a period of one step and no delay.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any
from unittest import mock

import torch
from ranks import Outcome, run_ranks
from torch import nn
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.config import CommConfig, MergeConfig, RunConfig, StalenessConfig, WindowConfig
from hpcps.errors import HpcpsError
from hpcps.runtime.job import Job

__all__ = [
    "HABITS",
    "MODES",
    "as_vector",
    "check",
    "check_equal",
    "check_loss",
    "covering",
    "make_model",
    "text",
]

BATCH, EPOCHS = 12, 2
MIN_GAIN_FRAC = 0.2
"""Of the loss that plain PyTorch removes, the part that several groups must remove in any order of their pushes.

With delayed workers and servers the least measured is 0.62: a group that lags gets the leader's learning rate, which a
schedule has lowered, and each group clips its own gradient. Smaller losses of training are left to the exact checks.
"""


MODES: Mapping[str, RunConfig] = MappingProxyType(
    {
        "sync": RunConfig(sync_mode="sync"),
        "hybrid": RunConfig(sync_mode="hybrid", sync_group_size=1),
        "async": RunConfig(sync_mode="async"),
        "local": RunConfig(sync_mode="hybrid", sync_group_size=1, local_steps="2"),
    }
)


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
        "mode": tuple(MODES),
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


def has_several_groups(case: Mapping[str, Any]) -> bool:
    return case["mode"] != "sync" and case["num_workers"] > 1


def learning_rate(case: Mapping[str, Any]) -> float:
    """At 0.01 adaptive optimizers overshoot with stale gradients, so the loss would depend on the order of pushes."""
    return 0.001 if has_several_groups(case) else 0.01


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
            optimizer, 2 * learning_rate(case), epochs=EPOCHS, steps_per_epoch=steps_per_epoch, cycle_momentum=False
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


def make_optimizer(model: nn.Module, case: Mapping[str, Any]) -> torch.optim.Optimizer:
    kind: Any = getattr(torch.optim, case["optimizer"])
    params = [param for param in model.parameters() if param.requires_grad]
    return kind(params, lr=learning_rate(case), weight_decay=0.01)


def as_vector(model: nn.Module) -> torch.Tensor:
    return nn.utils.parameters_to_vector(param.detach().cpu().double() for param in model.parameters())


def train(case: Mapping[str, Any], *, device: str = "cpu", in_lockstep: bool = False) -> Outcome:
    """Train with hpcps; each worker's result is its parameters.

    Args:
        case: a value for each habit.
        device: the kind of device; each worker has its own.
        in_lockstep: every window waits for all groups, and every group for the response to its push.
    """
    dataset = data(case["tail"])
    num_batches = math.ceil(len(dataset) / BATCH)

    def worker(job: Job) -> torch.Tensor:
        model = make_model(case["model"]).to(torch.device(device, job.worker_index) if device != "cpu" else device)
        optimizer = ht.DistributedOptimizer(
            make_optimizer(model, case),
            model,
            job,
            gradients=case["gradients"],
            max_grad_norm=0.5 if case["clip"] == "max_grad_norm" else None,
        )
        loader = ht.DistributedLoader(dataset, BATCH, job, shuffle=False)
        assert len(loader) == num_batches
        with lockstep(job) if in_lockstep else contextlib.nullcontext():
            script(model, optimizer, lambda: loader, case, num_batches=num_batches)
        job.finish()
        return as_vector(model)

    config = MODES[case["mode"]]
    config = config.replace(comm=CommConfig(shard_bytes=1024), staleness=StalenessConfig(decay="none"))
    if in_lockstep:
        config = config.replace(window=WindowConfig(deadline="fixed", quorum_frac=1))
        if case["mode"] == "local":
            config = config.replace(local_steps="1", merge=MergeConfig(max_delay_frac=0))
    return run_ranks(worker, num_workers=case["num_workers"], config=config)


def lockstep(job: Job) -> contextlib.AbstractContextManager[Any]:
    """No setting does this: the pull wait has a time limit, and no window waits for a group that is between epochs."""
    client = job.loop.client
    return mock.patch.multiple(
        client, wait_for_fresh_pull=lambda part: client.wait_responses(), end_of_data=lambda: None
    )


def train_plain(case: Mapping[str, Any]) -> torch.Tensor:
    """The parameters of plain PyTorch on the pooled batches."""
    model = make_model(case["model"])
    inputs, targets = data(case["tail"]).tensors
    pooled = [list(batch) for batch in zip(inputs.split(BATCH), targets.split(BATCH), strict=True)]
    script(model, make_optimizer(model, case), lambda: pooled, case, num_batches=len(pooled))
    return as_vector(model)


def loss_of(params: torch.Tensor, case: Mapping[str, Any]) -> float:
    """On the whole dataset."""
    model = make_model(case["model"]).double()
    nn.utils.vector_to_parameters(params, model.parameters())
    inputs, targets = data(case["tail"]).tensors
    with torch.no_grad():
        return float((model(inputs.double()) - targets).square().mean())


def check_equal(params: torch.Tensor, case: Mapping[str, Any]) -> None:
    """The parameters are those of plain PyTorch, up to rounding."""
    expected = train_plain(case)
    off_frac = (params - expected).norm() / (as_vector(make_model(case["model"])) - expected).norm()
    limit = 0.05 if case["precision"] == "autocast" else 2e-3
    assert off_frac <= limit, f"the distance to plain PyTorch is {off_frac:.3g} of an untrained model's"


def check_weight(outcome: Outcome, case: Mapping[str, Any]) -> None:
    """Every shard was updated with every sample of every epoch once, whatever the order of the pushes."""
    num_samples = outcome.applied_weight / len(outcome.jobs[0].loop.client.route.shards)
    expected = EPOCHS * len(data(case["tail"]))
    assert math.isclose(num_samples, expected), f"the updates hold {num_samples:g} of {expected} samples"


def check_loss(params: torch.Tensor, case: Mapping[str, Any]) -> None:
    """The loss has fallen, by a part of what it does in plain PyTorch."""
    before = loss_of(as_vector(make_model(case["model"])), case)
    gain_frac = (before - loss_of(params, case)) / (before - loss_of(train_plain(case), case))
    assert gain_frac >= MIN_GAIN_FRAC, f"the loss fell {gain_frac:.3g} times as far as in plain PyTorch"


def check_lockstep(case: Mapping[str, Any], *, device: str = "cpu") -> None:
    """Groups in lockstep equal plain PyTorch. They do not clip here, because each would clip its own gradient."""
    linear = {**case, "clip": "no"}
    if case["mode"] == "local":
        linear["optimizer"] = "SGD"
    for params in train(linear, device=device, in_lockstep=True).results:
        check_equal(params, linear)


def check(case: Mapping[str, Any], *, device: str = "cpu") -> None:
    """Train, on a device for each worker, and compare.

    Args:
        case: a value for each habit.
        device: the kind of device.
    """
    try:
        outcome = train(case, device=device)
    except HpcpsError as error:
        if case["mode"] == "local" and "local_steps" in str(error):
            assert case["gradients"] == "owned" or "optimizer_on=servers" in str(error), error
            return
        assert str(error).startswith("cannot use p.grad in"), error
        assert (case["gradients"] == "owned" and "torch" in case["clip"]) or case["accumulate"] == "calls"
        return
    params = outcome.results[0]
    assert all(torch.equal(each, params) for each in outcome.results)
    if not has_several_groups(case):
        check_equal(params, case)
        return
    if case["mode"] != "local":  # the weight of a change is a mean over its steps
        check_weight(outcome, case)
    check_loss(params, case)
    check_lockstep(case, device=device)
