"""Steps over a network with next to no compute: hpcps with gradients of either kind, or torch DDP on gloo.

A rank a node in the lab of tests/net/netns.sh, where net.py starts it. By hand, as root, 4 workers and a server; the
shell of the first line keeps the lab from other runs, whose start would take it down:

    flock -o /run/hpcps-net.lock bash
    tests/net/netns.sh up 5 && tests/net/netns.sh rate all 1gbit
    run() { tests/net/netns.sh exec hpcps-1 tests/mpirun.sh system "$1" --net -- "${@:2}"; }
    run 5 python -m hpcps run tests/bench/net_step.py owned --mb 10
    run 4 python tests/bench/net_step.py ddp --mb 10 --workers 4
    tests/net/netns.sh down

Devices of stated speeds take their time between forward and backward, on both sides: no gradient is there before it is
over. (With ``--emulate-speeds`` a device takes it at the end of backward, when its allreduces are already under way.)
"""

from __future__ import annotations

import argparse
import itertools
import math
import os
import socket
import statistics
import subprocess
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from runs import with_thread_times, write_result
from torch import nn

import hpcps
import hpcps.torch as ht
from hpcps.core.emulation import EmulatedPacer

NUM_LAYERS = 4
NUM_WARMUP = 5
BLOCK_STEPS = 4  # the median is taken over blocks: a slow step among every few is not lost


@dataclass(frozen=True, slots=True, kw_only=True)
class Work:
    """What is trained.

    Args:
        megabytes: size of the model.
        num_steps: of all workers together, some more than NUM_WARMUP.
        batch: samples of a worker in a step, where all get the same.
        sample_s: seconds that a sample takes each worker at least; empty: none.
    """

    megabytes: float
    num_steps: int
    batch: int
    sample_s: tuple[float, ...]

    @property
    def width(self) -> int:
        """Of the square layers."""
        return round(math.sqrt(self.megabytes * 1e6 / 4 / NUM_LAYERS))

    def seconds(self, worker: int) -> float:
        """What a sample takes a worker at least."""
        return self.sample_s[worker] if self.sample_s else 0.0

    def make_model(self) -> nn.Sequential:
        torch.manual_seed(0)
        return nn.Sequential(*(nn.Linear(self.width, self.width, bias=False) for _ in range(NUM_LAYERS)))


def train(
    model: nn.Module, optimizer: torch.optim.Optimizer, batches: Iterable[torch.Tensor], sample_s: float
) -> Iterator[None]:
    """Each ``next`` is a step of this worker, whose device takes at least ``sample_s`` for a sample."""
    pace = EmulatedPacer()
    for inputs in with_thread_times(batches, skipped=NUM_WARMUP):
        began_s = time.monotonic()
        optimizer.zero_grad()
        loss = model(inputs).square().mean()
        pace.sleep_until_done(began_s, len(inputs) * sample_s)
        loss.backward()
        optimizer.step()
        yield


def node_bytes(node: str) -> tuple[int, int]:
    """Bytes that a node received and sent so far."""
    text: str = subprocess.check_output(["nsenter", f"--net=/run/netns/{node}", "cat", "/proc/net/dev"], text=True)
    (fields,) = (line.split() for line in text.splitlines() if line.split()[0] == "eth0:")
    return int(fields[1]), int(fields[9])


def measure(steps: Iterator[None], num_steps: int, nodes: Sequence[str] = ()) -> tuple[float, list[float]]:
    """Time steps; each ``next`` of the iterator is one.

    Returns: the median seconds of a step, and for each of the nodes the bytes a step that it sent or received,
        whichever is more.
    """
    for _ in range(NUM_WARMUP):
        next(steps)
    before = [node_bytes(node) for node in nodes]
    ends_s = [time.perf_counter()]
    for _ in range(num_steps - NUM_WARMUP):
        next(steps)
        ends_s.append(time.perf_counter())
    after = [node_bytes(node) for node in nodes]
    moved = [max(now[0] - then[0], now[1] - then[1]) for now, then in zip(after, before, strict=True)]
    blocks_s = [(end - began) / BLOCK_STEPS for began, end in itertools.pairwise(ends_s[::BLOCK_STEPS])]
    return statistics.median(blocks_s), [amount / (num_steps - NUM_WARMUP) for amount in moved]


def run_hpcps(work: Work, *, owned: bool) -> None:
    """The steps of a worker. The first one times them, except with uneven batches: there the events do."""
    options: dict[str, Any] = {"gradients": "owned"} if owned else {}
    with hpcps.init() as job:
        model = work.make_model()
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1e-6), model, job, **options)
        global_batch = work.batch * job.num_workers
        dataset = torch.utils.data.TensorDataset(torch.ones(1, work.width).expand(work.num_steps * global_batch, -1))
        loader = ht.DistributedLoader(dataset, global_batch=global_batch, job=job)
        steps = train(model, optimizer, (inputs for (inputs,) in loader), work.seconds(job.worker_index))
        if job.is_first and not work.sample_s:
            nodes = [f"hpcps-{job.loop.roles.servers[0] + 1}", socket.gethostname()]
            step_s, (server_bytes, host_bytes) = measure(steps, work.num_steps, nodes)
            write_result(step_s=step_s, server_bytes=server_bytes, host_bytes=host_bytes)
        for _ in steps:
            pass


def run_ddp(work: Work, counts: Sequence[int]) -> None:
    """The steps of the rank that this node is, with each number of workers in turn; the others wait."""
    rank = int(socket.gethostname().rpartition("-")[2]) - 1
    os.environ.update(MASTER_ADDR="hpcps-1", MASTER_PORT="29500", GLOO_SOCKET_IFNAME="eth0")
    torch.distributed.init_process_group("gloo", rank=rank, world_size=max(counts))
    inputs = torch.ones(work.batch, work.width)
    for count in counts:
        group = torch.distributed.new_group(list(range(count)))
        if rank < count:
            model = nn.parallel.DistributedDataParallel(work.make_model(), process_group=group)
            optimizer = torch.optim.SGD(model.parameters(), lr=1e-6)
            steps = train(model, optimizer, itertools.repeat(inputs), work.seconds(rank))
            step_s, _ = measure(steps, work.num_steps)
            if rank == 0:
                write_result(step_s=step_s)
        torch.distributed.barrier()
    torch.distributed.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description="Time the steps of a model over the lab's network.")
    parser.add_argument("side", choices=("ddp", "owned", "whole"), help="the last two: hpcps, with such gradients")
    parser.add_argument("--mb", type=float, default=10, help="size of the model")
    parser.add_argument("--steps", type=int, default=25, help=f"of which {NUM_WARMUP} do not count")
    parser.add_argument("--batch", type=int, default=1, help="samples a worker")
    parser.add_argument("--sample-s", default="", help="seconds that a sample takes each worker, such as 0.01:0.02")
    parser.add_argument("--workers", default="2", help="of ddp: how many, or several numbers in turn, such as 2:4:8")
    args = parser.parse_args()
    sample_s = tuple(float(word) for word in args.sample_s.split(":") if word)
    work = Work(megabytes=args.mb, num_steps=args.steps, batch=args.batch, sample_s=sample_s)
    if args.side == "ddp":
        run_ddp(work, [int(word) for word in args.workers.split(":")])
    else:
        run_hpcps(work, owned=args.side == "owned")


if __name__ == "__main__":
    main()
