"""What local steps leave equal on all ranks, in processes of their own: buffers and torch's ZeRO."""

from __future__ import annotations

import pytest
import torch

pytestmark = pytest.mark.slow

STATE = """
import sys
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

torch.manual_seed(0)
data = torch.randn(640, 12)
model = nn.Sequential(nn.Linear(12, 20), nn.BatchNorm1d(20), nn.utils.parametrizations.spectral_norm(nn.Linear(20, 12)))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

def train(rank, wrapped, optimizer, loader, finish):
    for x in loader:
        (wrapped(x) - x).square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    finish()
    torch.save(model.state_dict(), f"{sys.argv[2]}/{rank}.pt")

if sys.argv[1] == "ddp":
    torch.distributed.init_process_group("gloo")
    wrapped = nn.parallel.DistributedDataParallel(model)
    loader = DataLoader(data, 8, sampler=DistributedSampler(data))
    # As under torchrun, the statistics of the last batch are a rank's own until the next forward pass.
    train(torch.distributed.get_rank(), wrapped, optimizer, loader, torch.no_grad()(lambda: wrapped.eval()(data)))
    torch.distributed.destroy_process_group()
else:
    import hpcps, hpcps.torch as ht
    with hpcps.init() as job:
        optimizer = ht.DistributedOptimizer(optimizer, model, job)
        train(job.worker_index, model, optimizer, ht.DistributedLoader(data, 32, job), job.finish)
"""


@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize("kind", ["ddp", "native"])
def test_buffers_are_equal_and_the_log_says_what_each_group_keeps(run_mpi, tmp_path, kind, size):
    flags = ["--sync-mode=hybrid", f"--sync-group-size={size}", "--compression=*=int8", *["--ddp"] * (kind == "ddp")]
    flags.append("--capacity-prior=" + ":".join("2" * size + "1" * size))
    job = run_mpi.launch(2 * size + 1, *flags, run_mpi.script(STATE), kind, str(tmp_path), timeout_s=100)
    assert job.rc == 0, job.output
    assert "optimizer state" in job.output and "from weights or gradients" in job.output, job.output
    first, *others = (torch.load(tmp_path / f"{rank}.pt") for rank in range(2 * size))
    assert first["1.num_batches_tracked"] >= 20
    for each in others:
        torch.testing.assert_close(each, first, rtol=0, atol=0)


ZERO = """
import copy, sys
import torch
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.utils.data import DataLoader, DistributedSampler

def train(model, optimizer, batches):
    for x in batches:
        optimizer.zero_grad()
        (model(x) - x).square().mean().backward()
        optimizer.step()
    return torch.nn.utils.parameters_to_vector(model.parameters())

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
data = torch.randn(960, 12).double()
model = torch.nn.Sequential(*(torch.nn.Linear(12, 12) for _ in range(4))).double()
alone = copy.deepcopy(model)
wrapped = torch.nn.parallel.DistributedDataParallel(model)
as_views = sys.argv[1] == "True"
optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, parameters_as_bucket_view=as_views)
batch = 48 // torch.distributed.get_world_size()
found = train(wrapped, optimizer, DataLoader(data, batch, sampler=DistributedSampler(data, shuffle=False)))
optimizer.consolidate_state_dict()
torch.distributed.destroy_process_group()
torch.testing.assert_close(found, train(alone, torch.optim.Adam(alone.parameters()), data.split(48)))
"""


@pytest.mark.parametrize(("size", "as_views"), [(3, False), (1, True)])
def test_zero_keeps_one_group_and_has_the_result_of_one_process(run_mpi, size, as_views):
    flags = ["--ddp", "--sync-mode=hybrid", f"--sync-group-size={size}", "--heterogeneous=off"]
    job = run_mpi.launch(2 * size + 1, *flags, run_mpi.script(ZERO), str(as_views), timeout_s=100)
    assert job.rc == 0 and "one group, like sync mode: the script divides one update" in job.output, job.output
