"""What the ranks of race.py and converge.py share: an emulated device, DDP's start and its batches."""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist


class DeviceTime(torch.autograd.Function):
    """The identity, which takes a third of some seconds in forward and the rest in backward.

    Placed behind each layer, it lets gradients appear one by one, so that overlap with communication counts.
    """

    @staticmethod
    def forward(ctx: Any, values: torch.Tensor, seconds: float) -> torch.Tensor:
        ctx.backward_s = 2 * seconds / 3
        time.sleep(seconds - ctx.backward_s)
        return values.view_as(values)

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None]:
        time.sleep(ctx.backward_s)
        return gradient, None


def emulate_device(layers: Sequence[torch.nn.Module], sample_s: float) -> None:
    """Add so many seconds a sample to a training step, in equal parts to some layers."""

    def delay(layer: torch.nn.Module, _: object, output: torch.Tensor) -> torch.Tensor:
        return DeviceTime.apply(output, len(output) * sample_s / len(layers)) if layer.training else output

    for layer in layers:
        layer.register_forward_hook(delay)


class PacedTime(torch.autograd.Function):
    """Like `DeviceTime`, but waits for a deadline, so that the pass's real work and late wake-ups count towards it."""

    @staticmethod
    def forward(ctx: Any, values: torch.Tensor, seconds: float, due_s: list[float], is_last: bool) -> torch.Tensor:
        ctx.backward_s, ctx.due_s, ctx.is_last = 2 * seconds / 3, due_s, is_last
        due_s[0] += seconds / 3
        time.sleep(max(0.0, due_s[0] - time.monotonic()))
        return values.view_as(values)

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None, None, None]:
        ctx.due_s[0] = (time.monotonic() if ctx.is_last else ctx.due_s[0]) + ctx.backward_s
        time.sleep(max(0.0, ctx.due_s[0] - time.monotonic()))
        return gradient, None, None, None


def pace_device(layers: Sequence[torch.nn.Module], sample_s: float) -> None:
    """Make the forward and backward passes through some layers take so many seconds a sample in all.

    `emulate_device` adds that time to the real work. With two samples a pass, the real work would be a quarter of a
    fast device's time, and the speeds would not be the course's. Time between the passes is not hidden.
    """
    due_s = [0.0]

    def begin(*_: object) -> None:
        due_s[0] = time.monotonic()

    def delay(layer: torch.nn.Module, _: object, output: torch.Tensor) -> torch.Tensor:
        seconds = len(output) * sample_s / len(layers)
        return PacedTime.apply(output, seconds, due_s, layer is layers[-1]) if layer.training else output

    layers[0].register_forward_pre_hook(begin)
    for layer in layers:
        layer.register_forward_hook(delay)


def join_ddp(world_size: int) -> int:
    """Start gloo among the ranks that mpirun placed in the lab, the first on its first node; returns the rank."""
    rank = int(os.environ.get("OMPI_COMM_WORLD_RANK") or os.environ["PMI_RANK"])
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    lab = os.environ.get("HPCPS_NET_NAME", "hpcps")
    dist.init_process_group("gloo", init_method=f"tcp://{lab}-1:29500", rank=rank, world_size=world_size)
    return rank


def local_part(global_batch: int, weights: Sequence[float], rank: int) -> slice:
    """A rank's samples of a global batch that is split in proportion to weights."""
    bounds = [round(global_batch * total / sum(weights)) for total in itertools.accumulate(weights, initial=0)]
    return slice(bounds[rank], bounds[rank + 1])
