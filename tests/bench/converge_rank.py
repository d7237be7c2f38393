"""One rank of converge.py: trains a task several times in a row, so that the ranks start only once.

The first worker keeps a copy of the weights every few steps and validates them after the run, off the clock.
It writes CONTESTANT-SEED.pt: the curve of (seconds, validation loss), and the first and the final weights.
"""

from __future__ import annotations

import argparse
import functools
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from contest import emulate_device, join_ddp, local_part
from converge_tasks import SPEEDS, TASKS, Problem, Samples, Task
from runs import with_thread_times
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

import hpcps.torch as ht

SNAPSHOT_STEPS = 4
RAMP_STEPS = 10
BUCKET_MB = 0.1
POWERSGD_RANK = 4

Snapshots = list[tuple[float, torch.Tensor]]
"""Seconds since training began, and the weights then."""


class Run:
    """One training of a task, on any side."""

    def __init__(self, task: Task, seed: int, *, num_steps: int, worker: int | None) -> None:
        self.task, self.num_steps = task, num_steps
        self.problem: Problem = task.make(seed, num_steps * task.batch)
        self.model = self.problem.model
        self.adam = torch.optim.AdamW(self.model.parameters(), lr=task.learning_rate, weight_decay=0.0)
        self.snapshots: Snapshots = []
        self._keeps = not worker
        if worker is not None:
            emulate_device(self.problem.layers, task.sample_s / SPEEDS[worker])

    def batches(self, part: slice = slice(None)) -> Iterable[Samples]:
        inputs, targets = (each.split(self.task.batch) for each in self.problem.train)
        return ((x[part], y[part]) for x, y in zip(inputs, targets, strict=True))

    def train(self, model: nn.Module, optimizer: Any, batches: Iterable[Samples], *, loss_scale: float = 1.0) -> None:
        """The learning rate rises linearly, then falls linearly to zero."""
        schedule = torch.optim.lr_scheduler.LambdaLR(
            optimizer, lambda step: min((step + 1) / RAMP_STEPS, 1 - step / self.num_steps)
        )
        began_s = time.monotonic()
        self._snapshot(0.0)
        for step, (inputs, targets) in enumerate(with_thread_times(batches, skipped=RAMP_STEPS), 1):
            optimizer.zero_grad()
            (self.problem.loss(model(inputs), targets) * loss_scale).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            schedule.step()
            if step % SNAPSHOT_STEPS == 0 or step == self.num_steps:
                self._snapshot(time.monotonic() - began_s)

    def _snapshot(self, seconds: float) -> None:
        if self._keeps:
            self.snapshots.append((seconds, parameters_to_vector(self.model.parameters()).detach()))

    @torch.no_grad()
    def write(self, path: Path, *, whole_curve: bool) -> None:
        if not self._keeps:
            return
        inputs, targets = self.problem.validation
        curve = []
        for seconds, weights in self.snapshots if whole_curve else self.snapshots[-1:]:
            vector_to_parameters(weights, self.model.parameters())
            curve.append((seconds, self.problem.loss(self.model.eval()(inputs), targets).item()))
        torch.save({"curve": curve, "first": self.snapshots[0][1], "final": self.snapshots[-1][1]}, path)


def run_alone(make_run: Any) -> Run:
    run = make_run(worker=None)
    run.train(run.model, run.adam, run.batches())
    return run


def run_job(make_run: Any, job: Any) -> Run:
    run = make_run(worker=job.worker_index)
    optimizer = ht.DistributedOptimizer(run.adam, run.model, job)
    loader = ht.DistributedLoader(TensorDataset(*run.problem.train), run.task.batch, job, shuffle=False)
    job.barrier()
    for _ in job.epochs(1):
        run.train(run.model, optimizer, loader)
    return run


def run_ddp(make_run: Any, contestant: str, *, tuned: bool) -> Run:
    rank = torch.distributed.get_rank()
    run = make_run(worker=rank)
    # The PowerSGD hook starts allreduces in callbacks; on gloo those of several buckets can cross.
    ddp = nn.parallel.DistributedDataParallel(
        run.model, bucket_cap_mb=25 if contestant == "ddp-powersgd" else BUCKET_MB
    )
    if contestant == "ddp-fp16":
        ddp.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif contestant == "ddp-powersgd":
        state = powerSGD_hook.PowerSGDState(None, POWERSGD_RANK, start_powerSGD_iter=RAMP_STEPS)
        ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    part = local_part(run.task.batch, SPEEDS if tuned else [1] * len(SPEEDS), rank)
    torch.distributed.barrier()
    run.train(ddp, run.adam, run.batches(part), loss_scale=(part.stop - part.start) * len(SPEEDS) / run.task.batch)
    return run


def main() -> None:
    parser = argparse.ArgumentParser(description="One rank of the convergence benchmark.")
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("out", type=Path, help="folder of the results")
    parser.add_argument("contestants", nargs="+", help="alone; or ddp, ddp-fp16, ddp-powersgd; or a name for hpcps")
    parser.add_argument("--seeds", type=int, default=1, help="runs of each contestant")
    parser.add_argument("--steps", type=int, required=True, help="of a run")
    parser.add_argument("--tuned", action="store_true", help="DDP's local batch sizes follow the speeds")
    args = parser.parse_args()
    torch.set_num_threads(1)
    is_ddp = args.contestants[0].startswith("ddp")
    if is_ddp:
        join_ddp(len(SPEEDS))
    for contestant in args.contestants:
        for seed in range(args.seeds):
            make_run = functools.partial(Run, TASKS[args.task], seed, num_steps=args.steps)
            if is_ddp:
                run = run_ddp(make_run, contestant, tuned=args.tuned)
            else:
                run = run_alone(make_run) if contestant == "alone" else ht.run(functools.partial(run_job, make_run))
            if run is not None:
                run.write(args.out / f"{contestant}-{seed}.pt", whole_curve=seed == 0 and contestant != "alone")
    if is_ddp:
        torch.distributed.barrier()
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
