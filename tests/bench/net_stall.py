"""Async steps while a worker holds Python's lock in a C call, as a big pickle does. Started by net.py.

Its nodes share one clock: every worker reports when its steps ended, the first one when it held the lock.
"""

from __future__ import annotations

import ctypes
import time

import torch
from runs import write_result

import hpcps
import hpcps.torch as ht

WIDTH = 512  # 1 MB
BATCH = 30  # samples of a step over all workers
COMPUTE_S = 0.02  # a step takes at least this long: data for many seconds are not used up in one
HOLD_S = 4.0
HOLD_STEP = 40
NUM_STEPS = 300  # of all workers together: the others continue for some seconds after the call


def main() -> None:
    with hpcps.init() as job:
        model = torch.nn.Linear(WIDTH, WIDTH)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1e-6), model, job, gradients="owned")
        dataset = torch.utils.data.TensorDataset(torch.ones(1, WIDTH).expand(NUM_STEPS * BATCH, -1))
        ends_s = [time.monotonic()]
        for (inputs,) in ht.DistributedLoader(dataset, global_batch=BATCH, job=job):
            if job.is_first and len(ends_s) == HOLD_STEP:
                began_s = time.monotonic()
                ctypes.PyDLL(None).usleep(int(HOLD_S * 1e6))  # PyDLL keeps the lock
                write_result(held_s=[began_s, time.monotonic()])
            time.sleep(COMPUTE_S)
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            ends_s.append(time.monotonic())
        if not job.is_first:
            write_result(ends_s=ends_s)


if __name__ == "__main__":
    main()
