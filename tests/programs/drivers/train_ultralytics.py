"""A YOLO detector with the dataset, loader, model and loss of ultralytics. No random augmentation.

The loop is our own, because the trainer of ultralytics runs DDP only on GPUs. BatchNorm keeps its statistics.
"""

from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from PIL import Image
from record import Record
from torch.nn.parallel import DistributedDataParallel
from ultralytics.cfg import get_cfg
from ultralytics.data import build_dataloader, build_yolo_dataset
from ultralytics.nn.tasks import DetectionModel

LAYERS = {
    "nc": 2,
    "backbone": [[-1, 1, "Conv", [8, 3, 2]], [-1, 1, "Conv", [16, 3, 2]], [-1, 1, "Conv", [16, 3, 2]]],
    "head": [[-1, 1, "C2f", [16]], [[3], 1, "Detect", ["nc"]]],
}

dist.init_process_group("gloo")
rank = dist.get_rank()
if rank == 0:
    rng = np.random.default_rng(0)
    Path("images").mkdir()
    Path("labels").mkdir()
    for index in range(192):
        Image.fromarray(rng.integers(0, 256, (32, 32, 3), dtype=np.uint8)).save(f"images/{index}.png")
        boxes = [[rng.integers(2), *rng.uniform(0.35, 0.65, 4)] for _ in range(rng.integers(1, 4))]
        np.savetxt(f"labels/{index}.txt", boxes, fmt="%g")
dist.barrier()

args = get_cfg(overrides={"imgsz": 32, "task": "detect"})
data = {"names": {0: "cat", 1: "dog"}, "nc": 2, "channels": 3}
for turn in range(dist.get_world_size()):  # the first rank writes the cache of the labels
    if turn == rank:
        dataset = build_yolo_dataset(args, str(Path("images").resolve()), 8, data, mode="val")
    dist.barrier()
torch.manual_seed(1 + rank)  # as the trainer does: build_dataloader takes the shuffle's seed from this and the rank
loader = build_dataloader(dataset, batch=8, workers=1, shuffle=True, rank=rank, device="cpu")

torch.manual_seed(0)
net = DetectionModel(LAYERS, verbose=False)
net.args = args
net.train()
for layer in net.modules():
    if isinstance(layer, torch.nn.BatchNorm2d):
        layer.eval()
record = Record(net, net.model[3].cv1)
model = DistributedDataParallel(net, find_unused_parameters=True)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9, nesterov=True)
for epoch in range(3):
    loader.sampler.set_epoch(epoch)
    for batch in loader:
        batch["img"] = batch["img"].float() / 255
        terms, _ = model(batch)
        loss = terms.sum() * dist.get_world_size()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    record.log(loss=loss)
record.save()
loader.close()
dist.destroy_process_group()
