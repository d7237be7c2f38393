"""Local steps on real MPI: one-sided changes, and a job that loses a rank."""

from __future__ import annotations

import pytest
import torch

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
    assert job.rc == 0 and "worker groups are now ranks [1, 2], [3, 4]" in job.output, job.output
    assert job.output.count("applied 60.00 to 60.00 steps; resumed True") == 4, job.output


AVERAGES = """
import copy, sys
import torch
from torch.utils.data import DataLoader, DistributedSampler

torch.manual_seed(0)
data = torch.randn(640, 12)
model = torch.nn.Sequential(torch.nn.Linear(12, 12), torch.nn.Linear(12, 12))
params = list(model.parameters())

def train(rank, wrapped, optimizer, loader, finish):
    slow = copy.deepcopy(model).requires_grad_(False)
    own = [torch.randn(each.shape, generator=torch.Generator().manual_seed(7 + rank)) for each in params]
    for step, x in zip(range(30), loader):
        optimizer.zero_grad()
        (wrapped(x) - x).square().mean().backward()
        optimizer.step()
        if step == 10:
            late = copy.deepcopy(model)
        for at, each in enumerate(slow.parameters()):
            each.lerp_(params[at].data, 0.01)
            if step > 10:
                list(late.parameters())[at].data.lerp_(params[at].data, 0.2)
    read = lambda: [each.flatten().tolist() for each in (slow[1].bias, late[0].weight, own[0])]
    before = read()
    finish()
    torch.save([before, read()], f"{sys.argv[2]}/{rank}.pt")

optimizer = torch.optim.SGD(params, lr=0.3)
if sys.argv[1] == "ddp":
    torch.distributed.init_process_group("gloo")
    loader = DataLoader(data, 8, sampler=DistributedSampler(data))
    train(torch.distributed.get_rank(), torch.nn.parallel.DistributedDataParallel(model), optimizer, loader, model.eval)
    torch.distributed.destroy_process_group()
else:
    import hpcps, hpcps.torch as ht
    with hpcps.init() as job:
        optimizer = ht.DistributedOptimizer(optimizer, model, job)
        train(job.worker_index, model, optimizer, ht.DistributedLoader(data, 16, job), job.finish)
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ddp", "native"])
def test_moving_averages_get_the_groups_mean_and_state_of_a_rank_stays(run_mpi, tmp_path, kind):
    flags = ["--sync-mode=hybrid", "--sync-group-size=1", "--heterogeneous=off", *["--ddp"] * (kind == "ddp")]
    job = run_mpi.launch(3, *flags, run_mpi.script(AVERAGES), kind, str(tmp_path), timeout_s=100)
    assert job.rc == 0, job.output
    before, after = zip(*(torch.load(tmp_path / f"{rank}.pt") for rank in range(2)), strict=True)
    for at in range(2):
        assert before[0][at] != before[1][at] and after[0][at] == after[1][at]
        torch.testing.assert_close(torch.tensor(after[0][at]), torch.tensor([each[at] for each in before]).mean(0))
    assert [each[2] for each in after] == [each[2] for each in before]


MASTER_WEIGHTS = """
import torch
from torch.utils.data import DataLoader, DistributedSampler

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
data = torch.randn(16 * 200, 48)
layer = torch.nn.Linear(24, 24, bias=False)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
master = layer.weight.detach().clone()
for x in DataLoader(data, 8, sampler=DistributedSampler(data)):
    optimizer.zero_grad()
    (model(x[:, :24]) - x[:, 24:]).square().mean().backward()
    optimizer.step()
    layer.weight.data.copy_(master.sub_(layer.weight.grad, alpha=0.1))
"""


@pytest.mark.slow
def test_master_weights_that_undo_the_merges_end_the_job(run_mpi):
    flags = ["--ddp", "--sync-mode=hybrid", "--sync-group-size=1", "--local-steps=8"]
    job = run_mpi.launch(3, *flags, run_mpi.script(MASTER_WEIGHTS), timeout_s=100)
    assert job.rc != 0 and "undone 8 merges" in job.output, job.output
    assert job.wait_until_gone(10) == []
