"""for_torchrun.py with the DDP adapter: two lines differ.

hpcps launch --worker-num 2 --emulate-speeds 3:1 examples/with_ddp.py
"""

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from hpcps.integrations.ddp import balance  # 1

dist.init_process_group("gloo")
torch.manual_seed(0)
points = torch.randn(8192, 20)
dataset = TensorDataset(points, (points.sum(1) > 0).long())
loader = DataLoader(dataset, batch_size=64, sampler=DistributedSampler(dataset))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(20, 2))
loader = balance(loader, model)  # 2
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for epoch in range(2):
    loader.sampler.set_epoch(epoch)
    for x, y in loader:
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
if dist.get_rank() == 0:
    print(f"accuracy {(model.module(points).argmax(1) == dataset.tensors[1]).float().mean():.4f}")
dist.destroy_process_group()
