"""Segmentation with MONAI: a UNet and the Dice loss, whose factor 2 equals the batch size."""

import numpy as np
import torch
import torch.distributed as dist
from monai.data import DataLoader, Dataset, DistributedSampler, create_test_image_2d
from monai.losses import DiceLoss
from monai.networks.nets import UNet
from monai.transforms import Compose, EnsureChannelFirstd, ScaleIntensityd
from record import Record
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
rng = np.random.RandomState(0)
scans = []
for _ in range(48):
    image, mask = create_test_image_2d(
        16, 16, num_objs=2, rad_max=5, rad_min=2, noise_max=0.5, num_seg_classes=1, random_state=rng
    )
    scans.append({"image": image, "mask": mask})
transform = Compose([EnsureChannelFirstd(["image", "mask"], channel_dim="no_channel"), ScaleIntensityd("image")])
dataset = Dataset(scans, transform)
sampler = DistributedSampler(dataset, shuffle=True)
loader = DataLoader(dataset, batch_size=2, sampler=sampler)

torch.manual_seed(0)
net = UNet(spatial_dims=2, in_channels=1, out_channels=1, channels=(4, 8, 16), strides=(2, 2), num_res_units=2)
record = Record(net, net.model)
model = DistributedDataParallel(net)
criterion = DiceLoss(sigmoid=True)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
for epoch in range(3):
    sampler.set_epoch(epoch)
    for batch in loader:
        optimizer.zero_grad()
        loss = criterion(model(batch["image"]), batch["mask"])
        loss.backward()
        optimizer.step()
    record.log(loss=loss)
record.save()
dist.destroy_process_group()
