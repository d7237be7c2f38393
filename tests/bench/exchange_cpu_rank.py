"""One rank of exchange_cpu.py: ``exchange_cpu_rank.py SIDE MEGABYTES NUM_WORKERS``."""

from __future__ import annotations

import itertools
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import torch
from net_step import Work, train
from runs import write_result

import hpcps.torch as ht

NUM_WARMUP = 4
NUM_TIMED = 60


def busy_s() -> float:
    """The CPU time of the whole machine: user, nice, system, and both kinds of interrupts."""
    ticks = list(map(int, Path("/proc/stat").read_text().split()[1:8]))
    return (sum(ticks[:3]) + sum(ticks[5:])) / os.sysconf("SC_CLK_TCK")


def measure(steps: Iterator[None], barrier: Callable[[], object], *, is_first: bool) -> None:
    marks = []
    for count in (NUM_WARMUP, NUM_TIMED):
        for _ in range(count):
            next(steps)
        barrier()
        marks.append((busy_s(), time.monotonic()))
    barrier()
    if is_first:
        write_result(cpu_s=(marks[1][0] - marks[0][0]) / NUM_TIMED, step_s=(marks[1][1] - marks[0][1]) / NUM_TIMED)


def main() -> None:
    side, megabytes, num_workers = sys.argv[1], float(sys.argv[2]), int(sys.argv[3])
    work = Work(megabytes=megabytes, num_steps=NUM_WARMUP + NUM_TIMED, batch=1, sample_s=())
    if side in ("alone", "gloo"):
        lab, _, node = socket.gethostname().rpartition("-")
        os.environ.update(MASTER_ADDR=f"{lab}-1", MASTER_PORT="29500", GLOO_SOCKET_IFNAME="eth0")
        torch.distributed.init_process_group("gloo", rank=int(node) - 1, world_size=num_workers)
        model = work.make_model()
        wrapped = torch.nn.parallel.DistributedDataParallel(model) if side == "gloo" else model
        steps = train(
            wrapped, torch.optim.SGD(model.parameters(), 1e-6), itertools.repeat(torch.ones(1, work.width)), 0
        )
        measure(steps, torch.distributed.barrier, is_first=node == "1")
        torch.distributed.destroy_process_group()
        return
    with ht.init() as job:
        model = work.make_model()
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), 1e-6), model, job)
        samples = torch.utils.data.TensorDataset(torch.ones(work.num_steps * num_workers, work.width))
        steps = train(model, optimizer, (inputs for (inputs,) in ht.DistributedLoader(samples, num_workers, job)), 0)
        measure(steps, job.barrier, is_first=job.is_first)
        for _ in steps:
            pass


if __name__ == "__main__":
    main()
