"""Late changes of a script with a compiled model are reported through the patches of ``--ddp``."""

import sys

import pytest
from launching import ROOT

SCRIPT = """
import torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from hpcps.integrations.ddp import micro_batches
dist.init_process_group("gloo")
torch.manual_seed(0)
net = torch.nn.Linear(5, 1)
model = torch.compile(torch.nn.parallel.DistributedDataParallel(net), backend="eager")
data = TensorDataset(torch.randn(400, 5), torch.rand(400))
for step, (x, y) in enumerate(DataLoader(data, 8, sampler=DistributedSampler(data))):
    errors = (model(x)[:, 0] - y).square()
    (errors * (0.3 + (y * (step >= 22)).sum().item())).mean().backward()
average = net.weight.detach().clone()
for step in range(12):
    for x in micro_batches([torch.randn(3, 5) for _ in range(4)], model):
        model(x).square().mean().backward()
        if step == 11:
            average.lerp_(net.weight.detach(), 0.1)
"""


@pytest.mark.slow
def test_a_late_count_and_a_side_effect_in_the_last_step(run_mpi):
    command = ["env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "hpcps", "launch", "-n3", "--ddp"]
    speeds = ["--capacity-prior=3:1", "--set=capacity.rebalance=off", "--set=capacity.warmup_steps=1000"]
    job = run_mpi.finish(*run_mpi.start([*command, *speeds, run_mpi.script(SCRIPT)]), timeout_s=240)
    assert job.rc == 0 and "has begun to differ between workers" in job.output, job.output
    assert "have moved, but a micro-batch updates a tensor" in job.output, job.output
