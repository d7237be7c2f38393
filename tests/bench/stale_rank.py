"""One rank of stale.py. The last worker, a slow one, keeps copies of the weights and validates them off the clock.

It writes CONTESTANT-SEED.pt: the curve of (seconds, validation loss).
"""

from __future__ import annotations

import argparse
import functools
import itertools
import random
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import torch
from contest import emulate_device, join_ddp, local_part
from converge_rank import BUCKET_MB, RAMP_STEPS, SNAPSHOT_STEPS
from converge_tasks import Samples, shakespeare
from race_courses import COURSES, Course
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

import hpcps.torch as ht

BATCH, SAMPLE_S, STALL_S, LEARNING_RATE = 36, 0.024, 0.4, 3e-3
SYNC_STEPS, MOST_STEPS = 120, 220


class Run:
    """One training, on any side."""

    def __init__(self, course: Course, seed: int, worker: int) -> None:
        self.problem = shakespeare(seed, MOST_STEPS * BATCH)
        self.model = self.problem.model
        self.adam = torch.optim.AdamW(self.model.parameters(), lr=LEARNING_RATE, weight_decay=0.0)
        self._stall_frac, self._draw = course.stall_frac, random.Random(100 * seed + worker)
        self._keeps = worker == len(course.speeds) - 1
        self._snapshots: list[tuple[float, torch.Tensor]] = []
        emulate_device(self.problem.layers, SAMPLE_S / course.speeds[worker])

    def train(
        self, model: nn.Module, optimizer: Any, batches: Iterable[Samples], *, scale: float, log: Callable[..., None]
    ) -> None:
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min((step + 1) / RAMP_STEPS, 1.0))
        began_s = time.monotonic()
        for step, (inputs, targets) in enumerate(batches, 1):
            if self._draw.random() < self._stall_frac:
                time.sleep(STALL_S)
            optimizer.zero_grad()
            loss = self.problem.loss(model(inputs), targets)
            (loss * scale).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            schedule.step()
            log(loss=loss)
            if self._keeps and step % SNAPSHOT_STEPS == 0:
                self._snapshots.append(
                    (time.monotonic() - began_s, parameters_to_vector(self.model.parameters()).detach())
                )

    @torch.no_grad()
    def write(self, path: Path) -> None:
        (inputs, targets), curve = self.problem.validation, []
        for seconds, weights in self._snapshots:
            vector_to_parameters(weights, self.model.parameters())
            curve.append((seconds, self.problem.loss(self.model.eval()(inputs), targets).item()))
        if curve:
            torch.save({"curve": curve}, path)


def run_job(course: Course, seed: int, num_steps: int, job: Any) -> Run:
    run = Run(course, seed, job.worker_index)
    optimizer = ht.DistributedOptimizer(run.adam, run.model, job)
    samples = TensorDataset(*(each[: num_steps * BATCH] for each in run.problem.train))
    loader = ht.DistributedLoader(samples, BATCH, job, shuffle=False)
    job.barrier()
    for _ in job.epochs(1):
        run.train(run.model, optimizer, loader, scale=1.0, log=job.log)
    return run


def run_ddp(course: Course, seed: int) -> Run:
    rank = torch.distributed.get_rank()
    run, part = Run(course, seed, rank), local_part(BATCH, course.speeds, rank)
    ddp = nn.parallel.DistributedDataParallel(run.model, bucket_cap_mb=BUCKET_MB)
    batches = ((x[part], y[part]) for x, y in zip(*(each.split(BATCH) for each in run.problem.train), strict=True))
    scale = (part.stop - part.start) * len(course.speeds) / BATCH
    torch.distributed.barrier()
    run.train(ddp, run.adam, itertools.islice(batches, SYNC_STEPS), scale=scale, log=lambda **_: None)
    return run


def main() -> None:
    parser = argparse.ArgumentParser(description="One rank of the benchmark of stale gradients.")
    parser.add_argument("course", choices=COURSES)
    parser.add_argument("out", type=Path, help="folder of the results")
    parser.add_argument("contestant", help="ddp, or a name for hpcps")
    parser.add_argument("seeds", type=int)
    args = parser.parse_args()
    torch.set_num_threads(1)
    course, runs = COURSES[args.course], []
    if args.contestant == "ddp":
        join_ddp(len(course.speeds))
        runs = [run_ddp(course, seed) for seed in range(args.seeds)]
        torch.distributed.barrier()
        torch.distributed.destroy_process_group()
    else:
        num_steps = SYNC_STEPS if args.contestant == "lossless" else MOST_STEPS
        runs = [ht.run(functools.partial(run_job, course, seed, num_steps)) for seed in range(args.seeds)]
    for seed, run in enumerate(runs):
        if run is not None:
            run.write(args.out / f"{args.contestant}-{seed}.pt")


if __name__ == "__main__":
    main()
