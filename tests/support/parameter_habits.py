"""What a script may do with its parameters between a step and the next forward pass, and a loop that does it."""

from __future__ import annotations

import copy
import threading

import torch
from ranks import run_ranks
from torch import nn
from torch.utils.dlpack import from_dlpack, to_dlpack

import hpcps.torch as ht
from hpcps.core.config import CommConfig, RunConfig
from hpcps.engine.device.devices import accelerator

NUM_STEPS = 9
LATE_STEP = 5
"""A habit begins here."""
BATCH = 6
_SCRIPTING = threading.Lock()
POINTS = torch.randn(NUM_STEPS * BATCH, 16, generator=torch.Generator().manual_seed(1))
MODEL = nn.Sequential(nn.Linear(16, 30), nn.Tanh(), nn.Linear(30, 20), nn.Tanh(), nn.Linear(20, 3))


def _evaluated(model):
    with torch.inference_mode():
        return [model(POINTS.to(model[0].weight.device, model[0].weight.dtype))]


def _replaced(model):
    model[2].weight.data = torch.full_like(model[2].weight, 0.01)
    return []


def _assigned(model):
    others = [torch.empty(0, device=param.device) for param in model.parameters()]
    for other, param in zip(others, model.parameters(), strict=True):
        other.data = param
    return others


def _exported(model):
    return [from_dlpack(to_dlpack(param)) for param in model.parameters()]


def _kept(name, make, read):
    def habit(model):
        if not hasattr(model, name):
            setattr(model, name, make(model))
        return read(getattr(model, name))

    return habit


def _traced(model):
    with _SCRIPTING:
        scripted = torch.jit.script(model[4])
    assert scripted.weight is model[4].weight
    return [scripted]


HABITS = {
    "nothing": lambda model: [],
    "clamps": lambda model: [param.data.clamp_(-0.1, 0.1) for param in model.parameters()],
    "clamps the first": lambda model: [model[0].weight.data.clamp_(-0.1, 0.1)],
    "replaces": _replaced,
    "kept state_dict": _kept("state", nn.Module.state_dict, lambda state: list(state.values())),
    "kept assignment": _kept("others", _assigned, list),
    "kept dlpack": _kept("exported", _exported, list),
    "evaluates": _evaluated,
}
CPU_HABITS = {
    "kept storage": _kept(
        "storage", lambda model: model[4].bias.untyped_storage(), lambda each: [torch.empty(0).set_(each)]
    ),
    "kept array": _kept(
        "arrays", lambda model: [model[4].weight.detach().numpy()], lambda each: [torch.tensor(each[0])]
    ),
    "scripted copy": _kept("scripted", _traced, lambda each: [each[0](torch.ones(20))]),
}


def train(job, habit, *, device="cpu", dtype=torch.float32, before_step=None, **options):
    """Return all that the habit has seen with the final parameters."""
    if device != "cpu":
        device = torch.device(device, job.worker_index % accelerator().device_count())
    model = copy.deepcopy(MODEL).to(device, dtype)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    batches = POINTS.split(BATCH)
    if job is not None:
        optimizer = ht.DistributedOptimizer(optimizer, model, job, **options)
        batches = ht.DistributedLoader(POINTS, BATCH, job, shuffle=False)
    seen = []
    for step, x in enumerate(batches):
        optimizer.zero_grad()
        x = x.to(device, dtype)
        model(x).square().mean().backward()
        if before_step:
            before_step(model, optimizer, step)
        optimizer.step()
        if step >= LATE_STEP:
            seen += [each.detach().cpu().clone() for each in habit(model)]
    return [*seen, *(param.detach().cpu() for param in model.parameters())]


def run(habit, *, num_workers=2, hosts=None, **options):
    """Train with the optimizer on a server of another host."""
    config = RunConfig(optimizer_on="servers", comm=CommConfig(shard_bytes=1024))
    return run_ranks(
        lambda job: train(job, habit, **options),
        num_workers=num_workers,
        config=config,
        hosts=hosts or {rank: rank for rank in range(1 + num_workers)},
        timeout_s=30,
    ).results
