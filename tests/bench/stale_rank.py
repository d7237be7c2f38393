"""One rank of stale.py with hpcps's own loop. It trains all seeds in a row, so that the ranks start only once."""

from __future__ import annotations

import argparse
import functools
from typing import Any

import torch
from stale_training import BATCH, Run, read_arguments

import hpcps.torch as ht


def run_job(args: argparse.Namespace, seed: int, job: Any) -> None:
    run = Run(args, seed, job.worker_index)
    optimizer = ht.DistributedOptimizer(run.optimizer, run.model, job)
    loader = ht.DistributedLoader(run.samples, BATCH, job, shuffle=False)
    job.barrier()
    for _ in job.epochs(1):  # it ends with job.finish()
        run.train(run.model, optimizer, loader, after_step=lambda loss: job.log(loss=loss))
    run.stop_clock()
    job.barrier()
    run.write()


def main() -> None:
    args = read_arguments()
    torch.set_num_threads(1)
    for seed in args.seeds:
        ht.run(functools.partial(run_job, args, seed))


if __name__ == "__main__":
    main()
