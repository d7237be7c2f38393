"""An FSDP2 script for two mock devices of speeds 3:1, in simulated time. FSDP's collectives run on its side streams.

With the argument ``memory`` a device has memory for only 42 of the 64 samples of a global batch.
"""

from __future__ import annotations

import copy
import json
import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "support"))

import pytest
import torch
import torch.distributed as dist
from clocks import simulate_time
from host_clock import HostClock
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.fsdp._fully_shard._fsdp_collectives import DefaultReduceScatter
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from hpcps.core.units import MiB

RANK = int(os.environ["RANK"])
SAMPLE_S = (0.002, 0.006)[RANK]
SAMPLE_BYTES = 24 * MiB if "memory" in sys.argv else MiB
NUM_LAYERS = 3
NUM_BATCHES = 32
BATCH = 32
ROWS: list[int] = []
"""Of each call of a layer on the current batch."""


def count(num_rows: int) -> None:
    """Outside ``forward``: a module that changes a global variable named there is not served."""
    ROWS.append(num_rows)


class Layer(nn.Linear):
    """Takes its part of the device's time, and of its memory, in each pass."""

    def forward(self, x):
        y = super().forward(x).tanh()
        if not y.is_cpu:
            self.work(y)
        if not y.is_cpu and y.requires_grad:
            count(len(y))
            y.register_hook(self.work)
        return y

    def work(self, batch):
        torch.empty(len(batch) * SAMPLE_BYTES, dtype=torch.uint8, device=batch.device)
        torch.ops.standin.work(len(batch) * SAMPLE_S / NUM_LAYERS / 2)


class ReduceScatter(DefaultReduceScatter):
    """The mock backend has only an all-reduce."""

    def __call__(self, output_tensor, input_tensor, group, op, async_op=False):
        dist.all_reduce(input_tensor, op, group)
        output_tensor.copy_(input_tensor.chunk(group.size())[group.rank()])


def start_device() -> torch.device:
    """The job needs `standin.JOB_VARIABLES`."""
    device = torch.device("standin", int(os.environ["LOCAL_RANK"]))
    torch.accelerator.set_device_index(device.index)
    dist.init_process_group("standin")
    clock = HostClock()
    clock.catch_up()
    simulate_time(pytest.MonkeyPatch(), clock)
    torch.ops.standin.set_simulated(True)
    return device


def train(net: nn.Module, batches, device: torch.device) -> list[int]:
    sizes = []
    optimizer = torch.optim.SGD(net.parameters(), 0.05, foreach=False)
    for batch in batches:
        x, y = (each.pin_memory().to(device, non_blocking=True) for each in batch)
        nn.functional.mse_loss(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        sizes.append(sum(ROWS) // NUM_LAYERS)
        ROWS.clear()
    return sizes


def main() -> None:
    device = start_device()
    torch.manual_seed(0)
    data = TensorDataset(*torch.randn(2, 2 * BATCH * NUM_BATCHES, 4))
    alone = nn.Sequential(*(Layer(4, 4) for _ in range(NUM_LAYERS)))
    net = copy.deepcopy(alone).to(device)
    mesh = dist.DeviceMesh.from_group(dist.group.WORLD, device.type)
    for module in (*net, net):
        fully_shard(module, mesh=mesh)
        module.set_force_sum_reduction_for_comms(True)
        module.set_custom_reduce_scatter(ReduceScatter())
    sizes = train(net, DataLoader(data, BATCH, sampler=DistributedSampler(data, shuffle=False)), device)
    Path(os.environ["HPCPS_TEST_DIR"], f"worker{RANK}.json").write_text(json.dumps(sizes))
    for indices in torch.arange(len(data)).split(2 * BATCH):
        x, y = data[indices]
        gradients = torch.autograd.grad(nn.functional.mse_loss(alone(x), y), list(alone.parameters()))
        for param, gradient in zip(alone.parameters(), gradients, strict=True):
            param.data -= 0.05 * gradient
    shards = [param.to_local().cpu() for param in net.parameters()]
    torch.testing.assert_close(shards, [param.chunk(2)[RANK] for param in alone.parameters()])
    dist.destroy_process_group()


main()
