"""A job for the loss of hosts. It trains slowly until there is a file ``hurry``, and checks its final model."""

from __future__ import annotations

import os
import time
from pathlib import Path

import torch
from replicas_job import BATCH, NUM_SAMPLES, Counts, train_epoch
from torch.utils.data import DataLoader, TensorDataset

import hpcps.torch as ht
from hpcps.runtime.process import PROCESS

NUM_EPOCHS = 60


def main() -> None:
    samples = TensorDataset(torch.arange(NUM_SAMPLES))
    attempt = f"{os.environ.get('SLURM_RESTART_COUNT', '0')}.{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}"
    with ht.init() as job:
        model = Counts()
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), 1.0, 0.5), model, job, loss="sum")
        loader = ht.DistributedLoader(samples, BATCH, job, shuffle=False)
        workers, servers = (
            ",".join(PROCESS.hosts[rank] for rank in each) for each in (job.roles.workers, job.roles.servers)
        )
        prior = ":".join(f"{speed:g}" for speed in job.config.capacity.prior)
        for _ in job.epochs(NUM_EPOCHS):
            for batch in loader:
                train_epoch(model, optimizer, [batch])
                if job.is_first:
                    with open(f"steps-{attempt}", "a") as steps:
                        print(time.time(), workers, servers, prior, file=steps)
                if not Path("hurry").exists():
                    time.sleep(0.1)
    plain = Counts()
    plain_optimizer = torch.optim.SGD(plain.parameters(), 1.0, 0.5)
    for _ in range(NUM_EPOCHS):
        train_epoch(plain, plain_optimizer, DataLoader(samples, BATCH))
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=0)
    print("the model equals that of plain PyTorch")


if __name__ == "__main__":
    main()
