"""DDP with torchdata's StatefulDataLoader. Within the second epoch, a new loader resumes from the first one's state."""

import torch
import torch.distributed as dist
import torch.nn.functional as F
from record import Record
from torch.nn.parallel import DistributedDataParallel
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler
from vectors import make_classifier, make_dataset


def make_loader():
    return StatefulDataLoader(data, batch_size=8, sampler=StatefulDistributedSampler(data), num_workers=1)


def train(loader, epoch, num_steps=None):
    loader.sampler.set_epoch(epoch)
    for step, (x, y) in enumerate(loader, 1):
        optimizer.zero_grad()
        loss = F.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        record.log(loss=loss)
        if step == num_steps:
            break


dist.init_process_group("gloo")
data = make_dataset()
net = make_classifier()
record = Record(net, net[2])
model = DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

loader = make_loader()
train(loader, 0)
train(loader, 1, num_steps=5)
torch.save(loader.state_dict(), f"loader-{dist.get_rank()}.pt")

loader = make_loader()
loader.load_state_dict(torch.load(f"loader-{dist.get_rank()}.pt"))
train(loader, 1)
train(loader, 2)
record.save()
dist.destroy_process_group()
