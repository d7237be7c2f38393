"""Late changes of a script with a compiled model are reported through the patches of ``--ddp``."""

import sys

import pytest
from launching import STARTUP

SCRIPT = """
import torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from hpcps.integrations.ddp import micro_batches
dist.init_process_group("gloo")
torch.manual_seed(0)
class Net(torch.nn.Linear):
    def forward(self, x):
        return x @ self.weight.T + self.bias
net = Net(5, 1)
model = torch.compile(torch.nn.parallel.DistributedDataParallel(net), backend="BACKEND")
data = TensorDataset(torch.randn(400, 5), torch.rand(400))
for step, (x, y) in enumerate(DataLoader(data, 8, sampler=DistributedSampler(data))):
    errors = (model(x)[:, 0] - y).square()
    (errors * (0.3 + (y * (step >= 22)).sum().item())).mean().backward()
    if step == 12:
        rows = [torch.empty_like(y) for _ in range(2)]
        dist.all_gather(rows, y)
    with torch.no_grad():
        model(x)
assert torch.compile(lambda x: x.numpy().sum() + sum(x.tolist()), backend="eager")(torch.ones(2)) == 4
average = net.weight.detach().clone()
for step in range(12):
    for x in micro_batches([torch.randn(3, 5) for _ in range(4)], model):
        model(x).square().mean().backward()
        if step == 11:
            average.lerp_(net.weight.detach(), 0.1)
"""


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["eager", pytest.param("aot_eager", marks=pytest.mark.slow)])
def test_a_late_count_and_a_side_effect_in_the_last_step(run_mpi, backend):
    command = ["env", f"PYTHONPATH={STARTUP}", sys.executable, "-m", "hpcps", "launch", "-n3", "--ddp"]
    speeds = ["--capacity-prior=3:1", "--set=capacity.rebalance=off", "--set=capacity.warmup_steps=1000"]
    script = run_mpi.script(SCRIPT.replace("BACKEND", backend))
    job = run_mpi.finish(*run_mpi.start([*command, *speeds, script]), timeout_s=240)
    assert job.rc == 0 and "has begun to differ between workers" in job.output, job.output
    assert "have moved, but a micro-batch updates a tensor" in job.output, job.output
    assert job.output.count("the value that Python reads") == 1 and "numpy()" not in job.output, job.output
    assert job.output.count("by the compiled code") == (backend != "eager"), job.output
