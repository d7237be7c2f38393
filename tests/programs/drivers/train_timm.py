"""A vision transformer with timm's dataset, loader, loss, optimizer and schedule. No random augmentation."""

from pathlib import Path

import numpy as np
import timm
import torch
import torch.distributed as dist
from PIL import Image
from record import Record
from timm.data import create_dataset, create_loader
from timm.loss import LabelSmoothingCrossEntropy
from timm.optim import create_optimizer_v2
from timm.scheduler import create_scheduler_v2
from timm.utils import AverageMeter, reduce_tensor
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
if dist.get_rank() == 0:
    for index, pixels in enumerate(np.random.default_rng(0).integers(0, 256, (192, 16, 16, 3), dtype=np.uint8)):
        folder = Path(f"images/train/class-{index % 4}")
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(folder / f"{index}.png")
dist.barrier()

torch.manual_seed(0)
net = timm.create_model(
    "vit_tiny_patch16_224", num_classes=4, img_size=16, patch_size=4, embed_dim=24, depth=1, num_heads=2
)
record = Record(net, net.blocks[0])
model = DistributedDataParallel(net)
loader = create_loader(
    create_dataset("", "images", split="train", is_training=True),
    input_size=(3, 16, 16),
    batch_size=8,
    is_training=True,
    no_aug=True,
    distributed=True,
    num_workers=1,
    device=torch.device("cpu"),
)
optimizer = create_optimizer_v2(model, "sgd", lr=0.01, weight_decay=1e-4)
schedule, num_epochs = create_scheduler_v2(optimizer, "cosine", num_epochs=3)
criterion = LabelSmoothingCrossEntropy(0.1)
for epoch in range(num_epochs):
    loader.sampler.set_epoch(epoch)
    losses = AverageMeter()
    for images, labels in loader:
        loss = criterion(model(images), labels)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.update(reduce_tensor(loss.detach(), dist.get_world_size()).item(), images.size(0))
    schedule.step(epoch + 1)
    record.log(loss=losses.avg)
record.save()
dist.destroy_process_group()
