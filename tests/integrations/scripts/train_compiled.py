"""A compiled model that returns its loss. It prints the rows that its trunk has computed, and its distance from DDP."""

import copy
import sys

import torch
import torch.distributed as dist
from torch import nn

place, is_one_graph = sys.argv[1], "fullgraph" in sys.argv
compiled_rows = torch.zeros((), dtype=torch.long)


class Count(nn.Module):
    def forward(self, x):
        if torch.compiler.is_compiling():
            compiled_rows.add_(x.shape[0])
        return x


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.trunk = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), Count(), nn.Linear(8, 4))

    def forward(self, x):
        found = self.trunk(x)
        return (found - found.mean(0) - x).square().mean()


dist.init_process_group("gloo")
torch.manual_seed(0)
net = Net().double()
plain = copy.deepcopy(net)
if place == "inside":
    model = nn.parallel.DistributedDataParallel(torch.compile(net, backend="aot_eager", fullgraph=is_one_graph))
else:
    model = torch.compile(nn.parallel.DistributedDataParallel(net), backend="aot_eager")
optimizer = torch.optim.SGD([*net.parameters(), *plain.parameters()], lr=0.1)
for parts in torch.randn(8, 2, 8, 4, dtype=torch.float64):
    compiled_rows.zero_()
    optimizer.zero_grad()
    model(parts[dist.get_rank()]).backward()
    (sum(map(plain, parts)) / 2).backward()
    optimizer.step()
error = max((one - other).abs().max().item() for one, other in zip(net.parameters(), plain.parameters(), strict=True))
print(f"rank {dist.get_rank()}: {int(compiled_rows)} compiled rows, agrees: {error < 1e-12}", flush=True)
dist.destroy_process_group()
