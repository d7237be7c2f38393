"""One rank of race.py: a residual network with gradient clipping and SGD with momentum, on an emulated device.

Each worker writes worker-N.json: when its steps ended, their local batch sizes, its peak memory and the final loss.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import re
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import torch
from contest import emulate_device, join_ddp, local_part, pace_device
from race_courses import ALL_COURSES, NUM_LAYERS, SETTLING_STEPS, TAIL_STEPS, Course
from runs import with_thread_times
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

DDP_WARMUP_STEPS = 4
BUCKET_MB = 0.5
"""Of DDP: many buckets, as a real model has."""
STALL_S = 1.0


class Network(nn.Module):
    def __init__(self, course: Course, worker: int) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.max_samples = course.micro_batch
        self.table = nn.Embedding(course.table_rows, course.width) if course.table_rows else None
        self.layers = nn.ModuleList(nn.Linear(course.width, course.width) for _ in range(NUM_LAYERS))
        (pace_device if course.micro_batch else emulate_device)(self.layers, course.sample_s / course.speeds[worker])

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """The loss."""
        return self.outputs(inputs).square().mean()

    def outputs(self, inputs: torch.Tensor) -> torch.Tensor:
        if self.training and 0 < self.max_samples < len(inputs):
            raise torch.OutOfMemoryError(f"got {len(inputs)} samples, but {self.max_samples} fit")
        values = inputs if self.table is None else self.table(inputs)
        for layer in self.layers:
            values = values + 0.1 * torch.tanh(layer(values))
        return values


def make_samples(course: Course, num_steps: int) -> torch.Tensor:
    count, generator = num_steps * course.batch, torch.Generator().manual_seed(1)
    if course.table_rows:
        return torch.randint(course.table_rows, (count,), generator=generator)
    return torch.randn(count, course.width, generator=generator)


def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9)


def draw_stalls(course: Course, worker: int, num_steps: int) -> list[bool]:
    """By step. They are drawn from the last step backwards, so that all contestants meet the same while timed."""
    draw = random.Random(worker)
    return [draw.random() < course.stall_frac for _ in range(num_steps)][::-1]


def lined_up(batches: Iterable[Any], course: Course, barrier: Callable[[], object]) -> Iterator[Any]:
    """The batches, with a barrier shortly before the measured ones, for workers without lockstep.

    A worker that got ahead in the warm-up would otherwise train on measured batches before the clock starts, and leave
    the links to the others while it runs.
    """
    for num_done, batch in enumerate(batches, 1):
        yield batch
        if num_done == course.warmup_steps - SETTLING_STEPS:
            barrier()


def train(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    batches: Iterable[Any],
    *,
    stalls: list[bool],
    loss_scale: float = 1.0,
    micro_batch: int = 0,
) -> list[tuple[float, int]]:
    """Returns the end and the local batch size of each step. DDP accumulates batches of ``micro_batch``.

    Prints each thread's CPU time per step in the second half of the run, the main thread's first.
    """
    steps = []
    for step, inputs in enumerate(with_thread_times(batches, skipped=len(stalls) // 2)):
        if step < len(stalls) and stalls[step]:
            time.sleep(STALL_S)
        optimizer.zero_grad()
        if not torch.is_tensor(inputs):
            for part in inputs:
                model(part).backward()
        elif micro_batch:
            parts = inputs.split(micro_batch)
            for part in parts:
                with contextlib.nullcontext() if part is parts[-1] else model.no_sync():
                    (model(part) * (loss_scale * len(part) / len(inputs))).backward()
        else:
            (model(inputs) * loss_scale).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        size = len(inputs) if torch.is_tensor(inputs) else inputs.num_samples
        steps.append((time.monotonic(), size))  # the nodes of the lab share this clock
    return steps


def write_worker(path: Path, course: Course, model: Network, steps: list[tuple[float, int]]) -> None:
    peak_bytes = 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1])
    with torch.no_grad():
        loss = model.eval().outputs(make_samples(course, 1)).square().mean().item()
    path.write_text(json.dumps({"steps": steps, "peak_bytes": peak_bytes, "loss": loss}))


def run_hpcps(course: Course, out: Path) -> None:
    import hpcps.torch as ht  # not at the top: it would count as memory of DDP

    num_steps = course.warmup_steps + course.measured_steps + TAIL_STEPS
    with ht.init() as job:
        model = Network(course, job.worker_index)
        optimizer = ht.DistributedOptimizer(make_optimizer(model), model, job)
        samples, micro_batch = make_samples(course, num_steps), course.micro_batch or None
        loader = ht.DistributedLoader(samples, course.batch, job, shuffle=False, micro_batch=micro_batch)
        for _ in job.epochs(1):
            batches = loader if job.config.sync_mode == "sync" else lined_up(loader, course, job.barrier)
            steps = train(model, optimizer, batches, stalls=draw_stalls(course, job.worker_index, num_steps))
        write_worker(out / f"worker-{job.worker_index}.json", course, model, steps)


def run_ddp(course: Course, out: Path, *, tuned: bool, is_fp16: bool) -> None:
    num_workers, num_steps = len(course.speeds), DDP_WARMUP_STEPS + course.measured_steps + TAIL_STEPS
    rank = join_ddp(num_workers)
    model = Network(course, rank)
    part = local_part(course.batch, course.speeds if tuned else [1] * num_workers, rank)
    ddp = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=BUCKET_MB)
    if is_fp16:
        ddp.register_comm_hook(None, default_hooks.fp16_compress_hook)
    steps = train(
        ddp,
        make_optimizer(model),
        (batch[part] for batch in make_samples(course, num_steps).split(course.batch)),
        stalls=draw_stalls(course, rank, num_steps),
        loss_scale=(part.stop - part.start) * num_workers / course.batch,  # DDP averages over ranks, not samples
        micro_batch=course.micro_batch,
    )
    write_worker(out / f"worker-{rank}.json", course, model, steps)
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description="One rank of the race.")
    parser.add_argument("side", choices=("hpcps", "ddp", "ddp-tuned", "ddp-fp16"))
    parser.add_argument("course", choices=ALL_COURSES)
    parser.add_argument("out", type=Path, help="folder of the workers' files")
    args = parser.parse_args()
    torch.set_num_threads(1)
    if args.side == "hpcps":
        run_hpcps(ALL_COURSES[args.course], args.out)
    else:
        run_ddp(ALL_COURSES[args.course], args.out, tuned=args.side != "ddp", is_fp16=args.side == "ddp-fp16")


if __name__ == "__main__":
    main()
