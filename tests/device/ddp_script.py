"""A DDP script for two workers whose devices have speeds 3:1. Its arguments name habits that wait for the other worker.

It runs on GPUs with NCCL (or ``gloo``), or else on the mock device in simulated time, which no load on
the host affects. It fails unless the rows end within 2 of 48:16 and the parameters equal those of one process.
With ``micro_batches`` whole micro-batches travel through the process group, and must end at 6:2.
"""

from __future__ import annotations

import contextlib
import copy
import json
import os
import sys
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "support"))

import batch_norm_kernels
import pytest
import torch
import torch.distributed as dist
from clocks import simulate_time
from host_clock import HostClock
from torch import nn
from torch.distributed import all_reduce
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

HABITS = set(sys.argv[1:])
if HABITS & {"adapter", "micro_batches"}:
    from hpcps.integrations import ddp as adapter

RANK = int(os.environ["RANK"])
ON_GPU = torch.cuda.is_available()
SAMPLE_S = (0.002, 0.006)[RANK]
NUM_ACCUMULATED = 4 if HABITS & {"accumulation", "micro_batches"} else 1
NUM_BATCHES = 64
BATCH = 32


def start_gpu() -> tuple[torch.device, Callable[[float], None]]:
    """Return the device, and a function that keeps its stream busy for some seconds."""
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
    torch.cuda.set_device(device)
    if torch.cuda.device_count() == 1:  # NCCL refuses two ranks on a GPU, unless they pass for separate hosts
        os.environ["NCCL_HOSTID"] = f"rank{RANK}"
    dist.init_process_group("gloo" if "gloo" in HABITS else "nccl")
    num_cycles = 500_000_000
    events = [torch.cuda.Event(enable_timing=True) for _ in range(2)]
    for event in events:  # the first spin raises the GPU's clock rate
        torch.cuda._sleep(num_cycles)
        event.record()
    torch.cuda.synchronize()
    cycles_per_s = 1e3 * num_cycles / events[0].elapsed_time(events[1])
    return device, lambda seconds: torch.cuda._sleep(int(seconds * cycles_per_s))


def start_mock() -> tuple[torch.device, Callable[[float], None]]:
    """The job needs `standin.JOB_VARIABLES`."""
    device = torch.device("standin", int(os.environ["LOCAL_RANK"]))
    torch.accelerator.set_device_index(device.index)
    batch_norm_kernels.register()
    dist.init_process_group("standin")
    clock = HostClock()
    clock.catch_up()
    simulate_time(pytest.MonkeyPatch(), clock)
    torch.ops.standin.set_simulated(True)
    return device, torch.ops.standin.work


DEVICE, keep_busy = start_gpu() if ON_GPU else start_mock()
ROWS: list[int] = []
"""Of each call of `Work` on the current batch."""


class Work(nn.Module):
    """Takes a quarter of the device's time for a batch in each pass."""

    def forward(self, x):
        if x.device == DEVICE and x.requires_grad:
            if not torch._C._len_torch_dispatch_stack():  # else hpcps is testing the model
                ROWS.append(len(x))
            keep_busy(len(x) * SAMPLE_S / 4)
            x.register_hook(lambda gradient: keep_busy(len(gradient) * SAMPLE_S / 4))
        return x


class Net(nn.Sequential):
    def forward(self, x):
        if "checkpointing" in HABITS:
            return checkpoint(super().forward, x.requires_grad_(), use_reentrant=True, preserve_rng_state=False)
        return super().forward(x)


def own_collectives(value: torch.Tensor) -> None:
    if "all_reduce" in HABITS:
        all_reduce(value)
    if "handle" in HABITS:
        all_reduce(value, async_op=True).wait()
    if "future" in HABITS:
        all_reduce(value, async_op=True).get_future().wait()
    if "barrier" in HABITS:
        dist.barrier()


def train(net: nn.Module, data: TensorDataset) -> dict[str, list[int]]:
    """Return the rows computed for each batch and, on the mock device, how often the host has waited until then."""
    model = nn.parallel.DistributedDataParallel(net)
    loader = DataLoader(data, BATCH, sampler=DistributedSampler(data, shuffle=False))
    loader = adapter.balance(loader, model) if "adapter" in HABITS else loader
    optimizer = torch.optim.SGD(net.parameters(), 0.05)
    scaler = torch.amp.GradScaler(DEVICE.type, enabled="scaler" in HABITS)
    seen = {"sizes": [], "num_waits": []}
    for number, batch in enumerate(loader, start=1):
        x, y = (each.pin_memory().to(DEVICE, non_blocking=True) for each in batch)
        steps = number % NUM_ACCUMULATED == 0
        with contextlib.nullcontext() if steps else model.no_sync():
            loss = nn.functional.mse_loss(model(x), y)
            own_collectives(loss.detach().clone())
            scaler.scale(adapter.weighted(loss) if "adapter" in HABITS else loss).backward()
        if "item" in HABITS:
            loss.item()
        if steps:
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        assert len(x) == BATCH
        seen["sizes"].append(sum(ROWS) // 2)
        ROWS.clear()
        seen["num_waits"].append(0 if ON_GPU else torch.ops.standin.num_waits())
    return seen


def train_whole(net: nn.Module, data: TensorDataset) -> dict[str, list[int]]:
    """Return the samples of each step over its accumulation steps, as `train` would."""
    model = nn.parallel.DistributedDataParallel(net)
    batches = list(DataLoader(data, BATCH, sampler=DistributedSampler(data, shuffle=False)))
    optimizer = torch.optim.SGD(net.parameters(), 0.05)
    sizes = []
    for start in range(0, len(batches), NUM_ACCUMULATED):
        num_samples = 0
        for x, y in adapter.micro_batches(batches[start : start + NUM_ACCUMULATED], model):
            nn.functional.mse_loss(model(x.to(DEVICE)), y.to(DEVICE)).backward()
            num_samples += len(x)
        optimizer.step()
        optimizer.zero_grad()
        sizes.append(num_samples // NUM_ACCUMULATED)
    return {"sizes": sizes}


def train_alone(net: nn.Module, data: TensorDataset) -> None:
    params = list(net.parameters())
    for step in torch.arange(len(data)).view(-1, NUM_ACCUMULATED, 2 * BATCH):
        loss = sum(nn.functional.mse_loss(nn.Sequential(*net)(data[each][0]), data[each][1]) for each in step)
        for param, gradient in zip(params, torch.autograd.grad(loss, params), strict=True):
            param.data -= 0.05 * gradient


def main() -> None:
    torch.manual_seed(0)
    data = TensorDataset(*torch.randn(2, 2 * BATCH * NUM_BATCHES, 4))
    alone = Net(nn.Linear(4, 4), Work(), nn.BatchNorm1d(4) if "SyncBatchNorm" in HABITS else nn.Tanh(), Work())
    alone.register_buffer("broadcast", torch.zeros(1))
    net = nn.SyncBatchNorm.convert_sync_batchnorm(copy.deepcopy(alone)).to(DEVICE)
    seen = train_whole(net, data) if "micro_batches" in HABITS else train(net, data)
    print(f"worker {RANK}: local batch size {seen['sizes'][-1]} of {2 * BATCH}")
    if folder := os.environ.get("HPCPS_TEST_DIR"):
        Path(folder, f"worker{RANK}.json").write_text(json.dumps(seen))
    train_alone(alone, data)
    torch.testing.assert_close([param.cpu() for param in net.parameters()], list(alone.parameters()))
    if not ON_GPU or torch.cuda.device_count() > 1:  # workers on one GPU slow each other down
        assert abs(seen["sizes"][-1] - (48, 16)[RANK]) <= 2, seen["sizes"]
    dist.destroy_process_group()


main()
