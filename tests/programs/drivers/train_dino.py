"""Self-distillation as in DINO: a student, its moving average as the teacher, and an all-reduced center.

The teacher sees two large crops of each image, and the student four small ones too. The backbone runs once per size.
"""

import copy

import torch
import torch.distributed as dist
import torch.nn.functional as F
from record import Record
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

NUM_PROTOTYPES = 24


class MultiCrop(nn.Module):
    def __init__(self):
        super().__init__()
        self.backbone = nn.Sequential(
            nn.Conv2d(3, 16, 3, stride=2),
            nn.GroupNorm(4, 16),
            nn.GELU(),
            nn.Conv2d(16, 32, 3),
            nn.AdaptiveAvgPool2d(1),
            nn.Flatten(),
        )
        self.head = nn.Sequential(nn.Linear(32, 32), nn.GELU(), nn.Linear(32, 16))
        self.prototypes = nn.utils.parametrizations.weight_norm(nn.Linear(16, NUM_PROTOTYPES, bias=False))

    def forward(self, crops):
        """Return the scores of the first crop of all images, then those of the second crop, and so on."""
        features = torch.cat([self.backbone(torch.cat(group)) for group in (crops[:2], crops[2:]) if group])
        return self.prototypes(F.normalize(self.head(features)))


def crops_of(image):
    corners = [(size, *torch.randint(25 - size, (2,)).tolist()) for size in (16, 16, 8, 8, 8, 8)]
    return [image[:, top : top + size, left : left + size] for size, top, left in corners]


dist.init_process_group("gloo")
torch.manual_seed(0)
data = [crops_of(each) for each in torch.randn(96, 3, 1, 1) + torch.randn(96, 3, 24, 24)]
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=8, sampler=sampler)
net = MultiCrop()
teacher = copy.deepcopy(net).requires_grad_(False)
record = Record(nn.ModuleList([net, teacher]), net.backbone[3])
student = DistributedDataParallel(net)
optimizer = torch.optim.SGD(student.parameters(), lr=0.02)
center = torch.zeros(NUM_PROTOTYPES)
for epoch in range(2):
    sampler.set_epoch(epoch)
    for crops in loader:
        taught = teacher(crops[:2])
        targets = ((taught - center) / 0.04).softmax(1).chunk(2)
        views = (student(crops) / 0.1).chunk(len(crops))
        pairs = [(view, target) for i, view in enumerate(views) for j, target in enumerate(targets) if i != j]
        loss = sum(F.cross_entropy(*pair) for pair in pairs) / len(pairs)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

        total = taught.sum(0)
        dist.all_reduce(total)
        center.lerp_(total / (len(taught) * dist.get_world_size()), 0.1)
        for mean, param in zip(teacher.parameters(), net.parameters(), strict=True):
            mean.lerp_(param.detach(), 0.1)
        record.log(loss=loss, center=center.norm())
record.save()
dist.destroy_process_group()
