"""A DDP script for real.py: four convolutions with BatchNorm on MNIST.

With TUNED=1 it splits its batches by hand. With FSDP=1 it shards the model with ``fully_shard``.
"""

from __future__ import annotations

import gzip
import os
import statistics
import time

from real_device import DATA, RANK, Clock

# isort: split
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

WIDTH = int(os.environ["WIDTH"])
LOCAL_BATCH = int(os.environ["BATCH"])
GLOBAL_BATCH = 2 * LOCAL_BATCH
NUM_STEPS = int(os.environ["STEPS"])
TUNING_ROUNDS = 3
TUNING_STEPS = 5


def read_idx(name: str, *, header_bytes: int) -> torch.Tensor:
    content = gzip.decompress((DATA / "images" / name).read_bytes())
    return torch.frombuffer(bytearray(content), dtype=torch.uint8, offset=header_bytes)


def make_dataset() -> TensorDataset:
    images = read_idx("t10k-images-idx3-ubyte.gz", header_bytes=16).view(-1, 1, 28, 28)
    labels = read_idx("t10k-labels-idx1-ubyte.gz", header_bytes=8).long()
    indices = torch.arange(GLOBAL_BATCH * NUM_STEPS) % len(labels)
    return TensorDataset(images[indices] / 255, labels[indices])


def make_network() -> nn.Module:
    layers: list[nn.Module] = []
    for channels, stride in [(1, 2), (WIDTH, 1), (WIDTH, 1), (WIDTH, 1)]:
        layers += [nn.Conv2d(channels, WIDTH, 3, stride, padding=1), nn.BatchNorm2d(WIDTH), nn.ReLU()]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(WIDTH, 10))


def tune(network: nn.Module, images: torch.Tensor) -> range:
    """Return this worker's part of a global batch, in proportion to its speed at the previous round's size."""
    part = range(LOCAL_BATCH)
    for _ in range(TUNING_ROUNDS):
        times_s = []
        for _ in range(TUNING_STEPS):
            began_s = time.monotonic()
            network(images[: len(part)]).square().mean().backward()
            times_s.append(time.monotonic() - began_s)
        speeds = [0.0, 0.0]
        dist.all_gather_object(speeds, len(part) / statistics.median(times_s))
        first = round(GLOBAL_BATCH * speeds[0] / sum(speeds))
        part = range(first) if RANK == 0 else range(first, GLOBAL_BATCH)
    return part


def shard(network: nn.Module) -> nn.Module:
    """Give each convolution an all-gather and a reduce-scatter of its own."""
    from torch.distributed.fsdp import fully_shard

    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
    convolutions = [layer for layer in network.children() if isinstance(layer, nn.Conv2d)]
    for module in [*convolutions, network]:
        fully_shard(module, mesh=mesh)
        module.set_force_sum_reduction_for_comms(True)  # some versions of gloo cannot average
    return network


def main() -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    dataset = make_dataset()
    network = make_network()
    if os.environ.get("TUNED"):
        part = tune(network, dataset.tensors[0])
        batches = [[step * GLOBAL_BATCH + index for index in part] for step in range(NUM_STEPS)]
        loader = DataLoader(dataset, batch_sampler=batches)
        weight = len(part) / LOCAL_BATCH
    else:
        loader = DataLoader(dataset, LOCAL_BATCH, sampler=DistributedSampler(dataset, shuffle=False))
        weight = 1
    model = shard(network) if os.environ.get("FSDP") else nn.parallel.DistributedDataParallel(network)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    # Wrapping by FSDP2 has no collective, so the first step would include the slow rank's start.
    dist.barrier()
    clock = Clock()
    for images, labels in loader:
        optimizer.zero_grad()
        (nn.functional.cross_entropy(model(images), labels) * weight).backward()
        optimizer.step()
        clock.end_step(len(images))
    clock.save()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
