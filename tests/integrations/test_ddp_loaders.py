"""Rows move whatever loader makes the batches, and the script sees torchrun's."""

import pytest

SCRIPT = """
import torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

class Loader(DataLoader):
    def __iter__(self):
        return self._get_iterator()

dist.init_process_group("gloo")
torch.manual_seed(0)
keys = "yx" if dist.get_rank() else "xy"  # as from a set, whose order differs between processes
data = [{key: {"x": row, "y": at}[key] for key in keys} for at, row in enumerate(torch.randn(240, 4))]
class Model(torch.nn.Sequential):
    def forward(self, batch):
        return super().forward(batch["x"]) + batch["y"][:, None]

model = torch.nn.parallel.DistributedDataParallel(Model(torch.nn.Linear(4, 4)))
rows = []
model.module[0].register_forward_pre_hook(
    lambda _, args: None if torch._C._len_torch_dispatch_stack() else rows.append(len(args[0]))
)
seen = torch.zeros(len(data))
for batch in Loader(data, 8, sampler=DistributedSampler(data)):
    model(batch).square().mean().backward()
    seen[batch["y"]] += 1
assert seen.sum() == 120
dist.all_reduce(seen)
assert (seen == 1).all()
assert dist.get_rank() or sum(rows) > 140, rows
"""


@pytest.mark.slow
def test_a_subclass_over_samples_with_unordered_keys_is_balanced(run_mpi):
    flags = ["--ddp", "--capacity-prior", "3:1", "--set", "capacity.rebalance=off"]
    job = run_mpi.launch(3, *flags, run_mpi.script(SCRIPT), timeout_s=120)
    assert job.rc == 0, job.output
    assert "balancing behind forward" in job.output
