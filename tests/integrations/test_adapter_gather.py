"""The adapter's ``gather`` takes tensors of any lengths, also in compiled code."""

import sys

import pytest
from launching import REFERENCE_RUN, STARTUP

SCRIPT = """
import torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
from hpcps.integrations.ddp import balance, gather
dist.init_process_group("gloo")
rank = dist.get_rank()
compiled = torch.compile(lambda tensor: gather(tensor + 1) - 1, backend="eager")
for function in (gather, compiled):
    assert function(torch.full((rank + 1, 2), rank)).tolist() == [[0, 0], [1, 1], [1, 1]]
    assert function(torch.ones(rank)).tolist() == [1]
    assert function(torch.ones(0)).tolist() == []
    assert function(torch.tensor(rank)).tolist() == [0, 1]
data = torch.arange(320)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(torch.nn.Linear(1, 1)))
seen = []
sizes = set()
model.module[0].register_forward_pre_hook(
    lambda _, args: None if torch._C._len_torch_dispatch_stack() else sizes.add(len(args[0]))
)
for ids in balance(DataLoader(data, 8, sampler=DistributedSampler(data)), model):
    model(ids[:, None] / 320).square().mean().backward()
    seen += compiled(ids[ids % 3 == 0]).tolist()
    assert len(ids) == 8
assert sorted(seen) == data[::3].tolist()
print(f"rows moved: {sizes != {8}}")
dist.barrier()
dist.destroy_process_group()
"""
HPCPS = ["hpcps", "launch", "-n3", "--capacity-prior=3:1"]
TORCHRUN = ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2", REFERENCE_RUN]


@pytest.mark.slow
@pytest.mark.parametrize("launcher", [HPCPS, [*HPCPS, "--ddp"], TORCHRUN], ids=["adapter", "ddp", "torchrun"])
def test_lengths_may_differ(run_mpi, launcher):
    command = ["env", f"PYTHONPATH={STARTUP}", sys.executable, "-m", *launcher, run_mpi.script(SCRIPT)]
    job = run_mpi.finish(*run_mpi.start(command), timeout_s=120)
    assert job.rc == 0 and f"rows moved: {launcher is not TORCHRUN}" in job.output, job.output
