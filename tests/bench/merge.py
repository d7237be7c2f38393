"""Does ``merge.floor`` end at a lower validation loss than the plain mean, and how long does it take a server?

Groups are emulated in one process, without a network, a clock or compression; the servers' `OuterOptimizer` is the real
one. Two groups have two thirds and one third of each batch. They push their changes every 8 steps, and merge the
response 4 steps later. The learning rate rises for 10 steps and falls to zero, and gradients are clipped to norm 1.
``one-group`` applies the rule to a single group in the same way, which tells the optimizer's gain from that of groups.

A cell is a task at a learning rate. Its figure is the rule's mean loss minus the plain mean's, in units of the spread:
the range of the plain mean's losses over the seeds. The rule may be the default only if no figure exceeds 1.

Finished runs are kept in --out, so a later invocation continues; delete that file after a change of the rule.
"""

from __future__ import annotations

import argparse
import copy
import itertools
import json
import math
import statistics
import time
from pathlib import Path

import numpy as np
import torch
from converge_tasks import Problem
from merge_tasks import TASKS, Task
from runs import ROOT, Figure
from storing import Store, add_store_option
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from hpcps.core.config import MergeConfig
from hpcps.core.layout import Piece, Shard, TensorSpec
from hpcps.engine.model.flat import describe_tensor
from hpcps.protocol.messages import Mark
from hpcps.server.actions import Close
from hpcps.server.outer_optimizer import OuterOptimizer

PERIOD, DELAY, RAMP_STEPS = 8, 4, 10
SEEDS = (0, 1, 2)
LEVELS = ("low", "usual", "high", "highest")
"""Names of a task's learning rates."""
FLOOR = 1.8
CONTESTANTS = {"mean": (2, 0.0), "floor": (2, FLOOR), "sync": (1, 0.0), "one-group": (1, FLOOR)}
"""The number of groups, and ``merge.floor``."""
TIMED_SHAPES = [(2304, 768), (768, 768), (3072, 768), (768, 3072)]
"""The matrices of a transformer block. Each block is a shard."""
TIMED_ELEMS = 100_000_000
PERIOD_S = 8.0
"""The assumed period of such a model: 16 local steps of half a second."""


class Server:
    """One shard that holds all the tensors."""

    def __init__(self, params: list[torch.Tensor], floor: float) -> None:
        specs: list[TensorSpec] = [describe_tensor(param, str(index)) for index, param in enumerate(params)]
        offsets = [0, *itertools.accumulate(spec.numel for spec in specs)]
        pieces = [Piece(tensor=at, start=0, stop=spec.numel, offset=offsets[at]) for at, spec in enumerate(specs)]
        shard = Shard(key=0, server=0, dtype="float32", begin=0, numel=offsets[-1], pieces=tuple(pieces))
        self._outer = OuterOptimizer(shard, specs, MergeConfig(floor=floor), {})
        self._marks = [Mark.TRAINED | Mark.MOVED] * len(pieces)
        self.values = parameters_to_vector(params).detach()

    def apply(self, mean: torch.Tensor) -> None:
        window = Close(key=0, version=0, total_weight=1.0, step_frac=1.0, to=(), is_change=True)
        self.values = torch.from_numpy(self._outer.updated(self.values.numpy(), mean.numpy(), self._marks, window))


class Group:
    """A copy of the model with its optimizer. The trained parameters are views of ``values``."""

    def __init__(self, problem: Problem, task: Task, rate: float) -> None:
        self.model = copy.deepcopy(problem.model)
        self.params = [param for param in self.model.parameters() if param.requires_grad]
        self.values = parameters_to_vector(self.params).detach()
        vector_to_parameters(self.values, self.params)
        self._base = self.values.clone()
        self._loss = problem.loss
        self._optimizer = task.optimizer(self.params, rate)
        self._schedule = torch.optim.lr_scheduler.LambdaLR(
            self._optimizer, lambda step: min((step + 1) / RAMP_STEPS, 1.0) * (1 - step / task.num_steps)
        )

    def step(self, inputs: torch.Tensor, targets: torch.Tensor) -> None:
        self._optimizer.zero_grad()
        self._loss(self.model(inputs), targets).backward()
        nn.utils.clip_grad_norm_(self.params, 1.0)
        self._optimizer.step()
        self._schedule.step()

    def push(self) -> torch.Tensor:
        change = self.values - self._base
        self._base.copy_(self.values)
        return change

    def merge(self, response: torch.Tensor) -> None:
        self.values += response - self._base
        self._base.copy_(response)


def final_loss(problem: Problem, task: Task, *, rate: float, num_groups: int, floor: float) -> float:
    """Train, and validate the server's values. One group without a floor is sync mode."""
    groups = [Group(problem, task, rate) for _ in range(num_groups)]
    sizes = [task.batch] if num_groups == 1 else [task.batch - task.batch // 3, task.batch // 3]
    server = Server(groups[0].params, floor)
    for step, (inputs, targets) in enumerate(zip(*(each.split(task.batch) for each in problem.train), strict=True), 1):
        for group, own_inputs, own_targets in zip(groups, inputs.split(sizes), targets.split(sizes), strict=True):
            group.step(own_inputs, own_targets)
            if step % PERIOD == DELAY:
                group.merge(server.values)
        if step % PERIOD == 0 or step == task.num_steps:
            server.apply(sum(group.push() * (size / task.batch) for group, size in zip(groups, sizes, strict=True)))
    groups[0].values.copy_(server.values)
    with torch.no_grad():
        return problem.loss(groups[0].model(problem.validation[0]), problem.validation[1]).item()


def merge_seconds(floor: float) -> float:
    """One thread's time for the outer optimizer of `TIMED_ELEMS` parameters, which does not depend on their values."""
    server = Server([torch.zeros(shape) for shape in TIMED_SHAPES], floor)
    change = torch.randn(len(server.values))
    num_shards = math.ceil(TIMED_ELEMS / len(change))
    began_s = time.monotonic()
    for _ in range(num_shards):
        server.apply(change)
    return (time.monotonic() - began_s) * TIMED_ELEMS / (num_shards * len(change))


def train_missing(args: argparse.Namespace, runs: dict[str, dict], store: Store) -> None:
    """Add the runs that are not yet in ``runs``, until the time is over."""
    began_s = time.monotonic()
    for level, name, seed in itertools.product(map(LEVELS.index, args.rates), args.tasks, SEEDS):
        task, problem = TASKS[name], None
        for contestant in args.contestants:
            key = f"{name}_{task.rates[level]:g} {seed} {contestant}"
            if key in runs or time.monotonic() - began_s > args.seconds:
                continue
            problem = problem or task.make(seed, task.num_steps * task.batch)
            num_groups, floor = CONTESTANTS[contestant]
            loss = final_loss(problem, task, rate=task.rates[level], num_groups=num_groups, floor=floor)
            runs[key] = {"loss": loss, "origin": store.origin}
            print(f"{key}: {loss:.4f}", flush=True)
            args.out.parent.mkdir(parents=True, exist_ok=True)
            args.out.write_text(json.dumps(runs))


def judge(args: argparse.Namespace, runs: dict[str, dict], store: Store) -> list[Figure]:
    """Print and store each cell. One that lacks a run, or has a diverged one, is SHORT."""
    figures = []
    for name in args.tasks:
        for level, rate in zip(LEVELS, TASKS[name].rates, strict=True):
            losses = {contestant: [math.nan] * len(SEEDS) for contestant in args.contestants}
            for contestant, seed in itertools.product(args.contestants, SEEDS):
                if run := runs.get(f"{name}_{rate:g} {seed} {contestant}"):
                    losses[contestant][seed] = run["loss"]
                    found = [(seed, {contestant: {"loss": run["loss"]}})]
                    store.add(f"{name}_{level}", found, setup={"rate": rate}, by_seed=True, origin=run["origin"])
            texts = [f"{each} {np.mean(own):.4f} (spread {np.ptp(own):.4f})" for each, own in losses.items()]
            print(f"{name} at {rate:g}:", *texts, sep="  ")
            if "floor" in losses and "mean" in losses:
                excess = (np.mean(losses["floor"]) - np.mean(losses["mean"])) / np.ptp(losses["mean"])
                figures.append(Figure(name=f"{name}_{level}_floor_excess", value=excess, bar=1, at_most=True))
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare merge.floor with the plain mean and with sync mode.")
    parser.add_argument("--tasks", nargs="*", choices=TASKS, default=list(TASKS), help="none: only time the server")
    parser.add_argument("--rates", nargs="+", choices=LEVELS, default=LEVELS[::-1], help="to train at, in this order")
    parser.add_argument("--contestants", nargs="+", choices=CONTESTANTS, default=list(CONTESTANTS))
    parser.add_argument("--seconds", type=float, default=math.inf, help="start no further training after this time")
    parser.add_argument("--timings", type=int, default=3, help="of the server")
    parser.add_argument("--out", type=Path, default=ROOT / "build" / "bench" / "merge.json", help="finished runs")
    add_store_option(parser)
    args = parser.parse_args()
    store = Store("merge", is_on=args.store)
    runs = json.loads(args.out.read_text()) if args.out.exists() else {}
    train_missing(args, runs, store)
    print("groups are emulated in one process; mean validation loss over the seeds:")
    figures = judge(args, runs, store)
    floors = {"mean": 0.0, "floor": FLOOR}
    rounds = [{name: {"seconds": merge_seconds(floors[name])} for name in floors} for _ in range(args.timings)]
    store.add("server", enumerate(rounds))
    if rounds:
        print(f"one server, {TIMED_ELEMS:,} parameters:", *rounds, sep="\n")
        seconds = statistics.median(each["floor"]["seconds"] for each in rounds)
        figures.append(Figure(name="server_seconds", value=seconds, bar=PERIOD_S, at_most=True))
    print(*(figure.line() for figure in figures), sep="\n")


if __name__ == "__main__":
    main()
