"""Graph classification with PyTorch Geometric: its loader joins graphs of different sizes into one."""

import torch
import torch.distributed as dist
import torch.nn.functional as F
from record import Record
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DistributedSampler
from torch_geometric.data import Data
from torch_geometric.loader import DataLoader
from torch_geometric.nn import GCNConv, global_mean_pool


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.first = GCNConv(6, 16)
        self.second = GCNConv(16, 16)
        self.head = torch.nn.Linear(16, 3)

    def forward(self, x, edge_index, batch):
        x = self.first(x, edge_index).tanh()
        x = self.second(x, edge_index).tanh()
        return self.head(global_mean_pool(x, batch))


dist.init_process_group("gloo")
torch.manual_seed(0)
graphs = [
    Data(x=torch.randn(size, 6), edge_index=torch.randint(size, (2, 3 * size)), y=torch.randint(3, (1,)))
    for size in torch.randint(5, 20, (192,)).tolist()
]
sampler = DistributedSampler(graphs)
loader = DataLoader(graphs, batch_size=8, sampler=sampler)
net = Net()
record = Record(net, net.second)
model = DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for epoch in range(3):
    sampler.set_epoch(epoch)
    for data in loader:
        optimizer.zero_grad()
        loss = F.cross_entropy(model(data.x, data.edge_index, data.batch), data.y)
        loss.backward()
        optimizer.step()
    record.log(loss=loss)
record.save()
dist.destroy_process_group()
