"""What local steps cost: the steps to sync mode's validation loss, by the number of groups and the period.

The tasks and the target are those of stale.py. Each group is one worker with an equal part of the batch, and all ranks
are threads of one process, so there is no clock and no network. ``policy/local_steps.py`` is fitted to the result.

    figure                  what it is
    steps_GROUPS_PERIOD     the steps over sync mode's, mean of tasks and seeds, over what the cost model assumes

    python tests/bench/steps.py [--tasks mnist] [--seeds 0,1] [--cases 2x8,6x8]
"""

from __future__ import annotations

import argparse
import copy
import itertools
import statistics
import sys
from collections.abc import Iterator
from typing import Any

import torch
from converge import seconds_to
from race import some_of
from ranks import run_ranks
from runs import Figure
from stale import ROUNDING, seed_list
from stale_training import BATCH, RAMP_STEPS, SYNC_STEPS, TASKS
from torch.nn.utils import clip_grad_norm_, parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.config import RunConfig
from hpcps.policy.local_steps import step_factor

CASES = "2x8,2x32,2x128,3x8,6x8"
MOST_STEPS = 800
SNAPSHOT_STEPS = 16
BAR = 1.15


def curve(task: str, seed: int, num_groups: int, period: int) -> Iterator[tuple[int, float]]:
    """Yield steps and the validation loss of the groups' mean model."""
    problem = TASKS[task].make(seed, MOST_STEPS * BATCH)
    num_steps = MOST_STEPS if period else SYNC_STEPS
    samples = TensorDataset(*(each[: num_steps * BATCH] for each in problem.train))

    def train(job: Any) -> list[torch.Tensor]:
        model = copy.deepcopy(problem.model)
        optimizer = ht.DistributedOptimizer(TASKS[task].optimizer(model.parameters()), model, job)
        ramp = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min((step + 1) / RAMP_STEPS, 1.0))
        copies = []
        for step, (inputs, targets) in enumerate(ht.DistributedLoader(samples, BATCH, job, shuffle=False), 1):
            optimizer.zero_grad()
            problem.loss(model(inputs), targets).backward()
            clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            ramp.step()
            if step % SNAPSHOT_STEPS == 0:
                copies.append(parameters_to_vector(model.parameters()).detach())
        job.finish()
        return copies

    config = RunConfig(sync_mode="async", local_steps=str(period)) if period else RunConfig()
    results = run_ranks(train, num_workers=num_groups, config=config, timeout_s=3600).results
    for index, copies in enumerate(zip(*results, strict=True), 1):
        model = copy.deepcopy(problem.model).eval().requires_grad_(False)
        vector_to_parameters(sum(copies) / num_groups, model.parameters())
        yield index * SNAPSHOT_STEPS, problem.loss(model(problem.validation[0]), problem.validation[1]).item()


def main() -> None:
    parser = argparse.ArgumentParser(description="Steps to sync mode's validation loss with local steps.")
    parser.add_argument("--tasks", type=some_of(TASKS), default="all", help=f"all, or of {','.join(TASKS)}")
    parser.add_argument("--seeds", type=seed_list, default="0,1,2", help="the seeds themselves, not their number")
    parser.add_argument("--cases", default=CASES, help="groups x period, with commas between them")
    args = parser.parse_args()
    cases = [tuple(map(int, case.split("x"))) for case in args.cases.split(",")]
    found: dict[tuple[int, ...], list[float]] = {case: [] for case in cases}
    for task, seed in itertools.product(args.tasks, args.seeds):
        sync = list(curve(task, seed, 1, 0))
        target = ROUNDING * min(loss for _, loss in sync)
        for case in cases:
            num_steps = seconds_to(list(curve(task, seed, *case)), target)
            found[case].append((num_steps or MOST_STEPS) / seconds_to(sync, target))
            print(f"{task:<13}seed {seed}{case!s:>10}  {'' if num_steps else '>'}{found[case][-1]:.2f}")
            sys.stdout.flush()
    for (num_groups, period), factors in found.items():
        value = statistics.fmean(factors) / step_factor(num_groups, period)
        print(Figure(name=f"steps_{num_groups}_{period}", value=value, bar=BAR, at_most=True).line())


if __name__ == "__main__":
    main()
