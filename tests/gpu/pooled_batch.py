"""A job for `make gpu-check`: every worker fails unless it ends with the parameters of one process on the pooled batch.

    hpcps launch -n 3 tests/gpu/pooled_batch.py [nccl]

With ``nccl`` it also fails unless NCCL has summed the gradients, even if the workers share a GPU.
"""

from __future__ import annotations

import copy
import os
import sys
from collections.abc import Iterable
from typing import Any
from unittest import mock

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpcps.torch as ht
from hpcps.engine.reduce import nccl

BATCH = 32


def train(model: nn.Module, optimizer: torch.optim.Optimizer, steps: Iterable[Any]) -> None:
    device = next(model.parameters()).device
    for step in steps:
        optimizer.zero_grad()
        for x, y in step if isinstance(step, ht.MicroBatches) else [step]:
            nn.functional.cross_entropy(model(x.to(device)), y.to(device)).backward()
        optimizer.step()


def watch_nccl() -> mock.Mock:
    """Return what counts NCCL's sums. Workers on one GPU pass for separate hosts, which NCCL joins over loopback."""
    if torch.cuda.device_count() == 1:
        os.environ["NCCL_HOSTID"] = str(os.getpid())
        nccl.gpu_identities = lambda: (str(os.getpid()),)
    return mock.patch.object(nccl.NcclGroup, "sum_", autospec=True, side_effect=nccl.NcclGroup.sum_).start()


def main() -> None:
    sums = watch_nccl() if "nccl" in sys.argv[1:] else None
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(6 * BATCH, 301), torch.randint(10, (6 * BATCH,)))
    plain = nn.Sequential(nn.Linear(301, 255), nn.Tanh(), nn.Linear(255, 10))  # odd sizes, and over 32 KiB
    model = copy.deepcopy(plain)
    train(plain, torch.optim.SGD(plain.parameters(), lr=0.1, momentum=0.9), 2 * list(DataLoader(data, BATCH)))
    with ht.init() as job:
        model.to(job.device)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9), model, job)
        train(model, optimizer, ht.DistributedLoader(data, BATCH, job, shuffle=False))
        train(model, optimizer, ht.DistributedLoader(data, BATCH, job, shuffle=False, micro_batch="auto"))
    torch.testing.assert_close(model.cpu().state_dict(), plain.state_dict(), rtol=0, atol=1e-4)
    assert sums is None or sums.call_count > 12, "NCCL has not summed the gradients of every step"
    print(f"worker {job.worker_index} on {job.device}: equal to plain PyTorch")


if __name__ == "__main__":
    main()
