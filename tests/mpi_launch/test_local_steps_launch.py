"""Local steps on real MPI: one-sided changes, and a job that loses a rank."""

from __future__ import annotations

import pytest

SCRIPT = """
import os, signal, sys
import torch
import hpcps
import hpcps.torch as ht

def train(job):
    model = torch.nn.Linear(600, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job)
    amounts = torch.linspace(1, 2, 600)
    loader = ht.DistributedLoader(amounts.expand(360, -1), 12, job)
    resumed = job.checkpoint("saved", every=7)
    for _ in job.epochs(2):
        for x in loader:
            optimizer.zero_grad()
            (-model(x).mean()).backward()
            optimizer.step()
            if job.num_steps == 40 and job.worker_index == 2 and not os.path.exists("killed"):
                open("killed", "w").close()
                os.kill(os.getpid(), signal.SIGKILL)
    steps = model.weight.detach()[0] / amounts
    print(f"applied {steps.min():.2f} to {steps.max():.2f} steps; resumed {resumed}", flush=True)

hpcps.run(train)
"""
FLAGS = "--sync-mode=hybrid --local-steps=4 --sync-group-size=2 --capacity-prior=2:2:1:1 --compression=*=int8"
# A residual counts with the weight of the push that carries it, so the batch sizes must stay.
EXACT = "--set=staleness.decay=none --set=comm.shard_bytes=1024 --set=capacity.rebalance=false"


@pytest.mark.slow
@pytest.mark.timeout(300)  # two starts of five ranks
def test_every_change_is_applied_once_although_a_rank_is_killed(run_mpi):
    flags = [*FLAGS.split(), *EXACT.split(), "--comm-mode=rma", "--restarts=1"]
    job = run_mpi.launch(5, *flags, run_mpi.script(SCRIPT), timeout_s=240)
    assert job.rc == 0 and "worker groups are now 1, 2; 3, 4" in job.output, job.output
    assert job.output.count("applied 60.00 to 60.00 steps; resumed True") == 4, job.output
