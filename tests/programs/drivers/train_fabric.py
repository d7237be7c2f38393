"""A loop with Lightning Fabric, which wraps the model and the loader."""

import lightning as L
import torch
import torch.nn.functional as F
from record import Record
from torch.utils.data import DataLoader
from vectors import make_classifier, make_dataset

fabric = L.Fabric(accelerator="cpu", devices=2, strategy="ddp")
fabric.launch()
fabric.seed_everything(0)
net = make_classifier()
record = Record(net, net[2])
model, optimizer = fabric.setup(net, torch.optim.SGD(net.parameters(), lr=0.1))
loader = fabric.setup_dataloaders(DataLoader(make_dataset(), batch_size=8, shuffle=True))
for _ in range(3):
    for x, y in loader:
        optimizer.zero_grad()
        loss = F.cross_entropy(model(x), y)
        fabric.backward(loss)
        optimizer.step()
    record.log(loss=fabric.all_reduce(loss.detach()))
record.save()
