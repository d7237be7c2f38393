"""A ResNet in fp16 with a GradScaler whose scale grows. The batch size divides the width of every block."""

import torch
import torch.distributed as dist
from record import Record
from timm.layers import GroupNorm1
from timm.models.resnet import BasicBlock, ResNet
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

dist.init_process_group("gloo")
torch.manual_seed(0)
labels = torch.randint(4, (192,))
dataset = TensorDataset(torch.randn(4, 3, 16, 16)[labels] + torch.randn(192, 3, 16, 16), labels)
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, batch_size=8, sampler=sampler)
net = ResNet(
    BasicBlock,
    (1, 1, 1, 1),
    num_classes=4,
    channels=(16, 16, 32, 32),
    norm_layer=GroupNorm1,
    act_layer=nn.SiLU,  # rounding would flip some ReLUs, which hides small errors
    replace_stem_pool=True,  # and the choices of a max pool
    zero_init_last=False,
)
record = Record(net, net.layer2)
model = DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.002, momentum=0.5)
scaler = torch.amp.GradScaler("cpu", init_scale=256.0, growth_interval=12)
for epoch in range(3):
    sampler.set_epoch(epoch)
    for images, targets in loader:
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.float16):
            loss = nn.functional.cross_entropy(model(images), targets, label_smoothing=0.1)
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 100.0)
        scaler.step(optimizer)
        scaler.update()
    record.log(loss=loss, scale=scaler.get_scale())
record.save()
dist.destroy_process_group()
