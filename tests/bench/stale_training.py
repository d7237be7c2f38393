"""What all contestants of stale.py share: the tasks, the courses, the training loop, and the curve made of its records.

Every worker copies its parameters at the same step numbers. Off the clock, the model of a step is the weighted mean of
those copies. Its time is that at which the last worker finished the step, plus the run's closing time: what it took
from the last step until every worker held the final model.
"""

from __future__ import annotations

import argparse
import functools
import random
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import race_courses
import torch
from contest import emulate_device
from converge_tasks import Problem, Samples, mnist, shakespeare
from runs import with_thread_times
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

BATCH = 36
SAMPLE_S = 0.024
STALL_S = 0.4
RAMP_STEPS = 10
BUCKET_MB = 0.1
"""Of DDP: many buckets, as a real model has."""
SYNC_STEPS = 400
MOST_STEPS = 600
SNAPSHOT_STEPS = 8
EARLY_VALIDATION_STEPS = 40

COURSES = {name: race_courses.COURSES[name] for name in ("two-racks", "jitter", "mixed", "even", "article")}
COURSES["two-sites"] = replace(COURSES["two-racks"], uplink_mbit=COURSES["two-racks"].uplink_mbit // 10)


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """What is trained.

    Args:
        make: the problem, given a seed and the number of training samples.
        optimizer: given the parameters.
        early_steps: those in which the loss is far above the target, so that few copies need to be validated.
    """

    make: Callable[[int, int], Problem]
    optimizer: Callable[[Iterable[nn.Parameter]], torch.optim.Optimizer]
    early_steps: int


TASKS = {
    "shakespeare": Task(
        make=shakespeare, optimizer=functools.partial(torch.optim.AdamW, lr=3e-3, weight_decay=0.0), early_steps=280
    ),
    "mnist": Task(make=mnist, optimizer=functools.partial(torch.optim.SGD, lr=0.05, momentum=0.9), early_steps=0),
}


def make_problem(task: str, seed: int) -> Problem:
    """The initial weights depend on the number of samples drawn, so runs of every length draw the most."""
    return TASKS[task].make(seed, MOST_STEPS * BATCH)


def read_arguments() -> argparse.Namespace:
    """The command line that stale.py gives to a rank."""
    parser = argparse.ArgumentParser(description="One rank of stale.py.")
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("course", choices=COURSES)
    parser.add_argument("contestant")
    parser.add_argument("num_steps", type=int)
    parser.add_argument("records", type=Path, help="folder of the workers' records")
    parser.add_argument("seeds", type=int, nargs="+")
    return parser.parse_args()


class Run:
    """One worker's part of one training, on any side. The nodes of the lab share the monotonic clock."""

    def __init__(self, args: argparse.Namespace, seed: int, worker: int) -> None:
        self.course = COURSES[args.course]
        self.problem = make_problem(args.task, seed)
        self.model = self.problem.model
        self.optimizer = TASKS[args.task].optimizer(self.model.parameters())
        self._params = list(self.model.parameters())
        """Under --ddp, a call of ``parameters`` for a copy would merge the groups."""
        self.samples = TensorDataset(*(each[: args.num_steps * BATCH] for each in self.problem.train))
        self._path = args.records / f"{seed}-{worker}.pt"
        self._draw = random.Random(100 * seed + worker)
        self._record: dict[str, Any] = {"ends_s": [], "sizes": [], "copies": []}
        emulate_device(self.problem.layers, SAMPLE_S / self.course.speeds[worker])

    def batches(self, part: slice) -> Iterator[Samples]:
        """The same part of each global batch."""
        for inputs, targets in zip(*(each.split(BATCH) for each in self.samples.tensors), strict=True):
            yield inputs[part], targets[part]

    def train(
        self,
        model: nn.Module,
        optimizer: Any,
        batches: Iterable[Samples],
        *,
        loss_scale: float = 1.0,
        after_step: Callable[[torch.Tensor], object] = lambda _: None,
    ) -> None:
        """Start the clock and train; ``after_step`` gets the loss. The learning rate is constant after a ramp."""
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min((step + 1) / RAMP_STEPS, 1.0))
        self._record["began_s"] = time.monotonic()
        for step, (inputs, targets) in enumerate(with_thread_times(batches, skipped=RAMP_STEPS), 1):
            if self._draw.random() < self.course.stall_frac:
                time.sleep(STALL_S)
            optimizer.zero_grad()
            loss = self.problem.loss(model(inputs), targets)
            (loss * loss_scale).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            schedule.step()
            after_step(loss)
            if step % SNAPSHOT_STEPS == 0:
                self._record["copies"].append(self._copy())
            self._record["sizes"].append(len(inputs))
            self._record["ends_s"].append(time.monotonic())

    def stop_clock(self) -> None:
        """To be called as soon as this worker holds the final model."""
        self._record["closed_s"] = time.monotonic()
        self._record["final"] = self._copy()

    def write(self) -> None:
        """To be called when all workers have stopped their clocks, since it takes CPU time from them."""
        torch.save(self._record, self._path)
        self._record.clear()

    @torch.no_grad()
    def _copy(self) -> torch.Tensor:
        return parameters_to_vector(self._params)


@torch.no_grad()
def score(task: str, seed: int, paths: Sequence[Path], *, by_samples: bool) -> dict[str, Any]:
    """The result of a run. Its ``curve`` has rows of (global batches trained, seconds, validation loss).

    Args:
        task: that was trained.
        seed: of the run.
        paths: the records of all workers.
        by_samples: copies are weighted by their workers' recent local batch sizes, not equally.
    """
    problem = make_problem(task, seed)
    inputs, targets = problem.validation
    workers = [torch.load(path, weights_only=True, mmap=True) for path in paths]

    def validate(weights: torch.Tensor) -> float:
        vector_to_parameters(weights, problem.model.parameters())
        return problem.loss(problem.model.eval()(inputs), targets).item()

    began_s = min(each["began_s"] for each in workers)
    total_s = max(each["closed_s"] for each in workers) - began_s
    closing_s = began_s + total_s - max(each["ends_s"][-1] for each in workers)
    curve = []
    # Without lockstep the workers can make different numbers of steps; the curve has those that all made.
    for index, copies in enumerate(zip(*(each["copies"] for each in workers), strict=False), 1):
        step = index * SNAPSHOT_STEPS
        if step < TASKS[task].early_steps and step % EARLY_VALIDATION_STEPS:
            continue
        sizes = [sum(each["sizes"][step - SNAPSHOT_STEPS : step]) if by_samples else 1 for each in workers]
        mean = sum(copy * (size / sum(sizes)) for copy, size in zip(copies, sizes, strict=True))
        num_batches = sum(sum(each["sizes"][:step]) for each in workers) / BATCH
        seconds = max(each["ends_s"][step - 1] for each in workers) - began_s + closing_s
        curve.append((num_batches, seconds, validate(mean)))
    num_steps = sum(sum(each["sizes"]) for each in workers) / BATCH
    final_loss = validate(workers[0]["final"])
    return {
        "curve": [*curve, (num_steps, total_s, final_loss)],
        "num_steps": num_steps,
        "total_s": total_s,
        "closing_s": closing_s,
        "final_loss": final_loss,
        "final_spread": max((each["final"] - workers[0]["final"]).abs().max().item() for each in workers),
        "last_sizes": [each["sizes"][-SNAPSHOT_STEPS:] for each in workers],
    }
