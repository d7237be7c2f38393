"""The demo's two training loops. Both run on the workers of a job, so they use the same hosts and devices.

They train a small convolutional network on 1,797 handwritten digits (credit and licence: NOTICE).
"""

from __future__ import annotations

import gzip
import importlib.resources
import os
import socket
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from hpcps.core.cluster import HostLink
from hpcps.core.emulation import EmulatedPacer
from hpcps.demo import WARMUP_EPOCHS
from hpcps.errors import LaunchError
from hpcps.runtime.job import Job
from hpcps.torch.data.loader import DistributedLoader
from hpcps.torch.optimizer import DistributedOptimizer

__all__ = ["Result", "accuracy", "check_shared", "train_ddp", "train_hpcps"]

GLOBAL_BATCH = 120
_NUM_TRAINING = 12 * GLOBAL_BATCH


def load_digits() -> tuple[TensorDataset, TensorDataset]:
    """The training set and the test set, the same on every rank."""
    packed = (importlib.resources.files("hpcps.demo") / "digits.csv.gz").read_bytes()
    rows = torch.from_numpy(np.loadtxt(gzip.decompress(packed).splitlines(), delimiter=",", dtype=np.float32))
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    train, test = (
        TensorDataset(part[:, :64].reshape(-1, 1, 8, 8) / 16, part[:, 64].long())
        for part in rows.tensor_split([_NUM_TRAINING])
    )
    return train, test


def make_model(device: str) -> tuple[nn.Module, torch.optim.Optimizer]:
    """The model with the same initial weights in every run, and its optimizer."""
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.Conv2d(16, 32, 3), nn.ReLU(), nn.Flatten(), nn.Linear(1152, 10)
    ).to(device)
    model(torch.zeros(1, 1, 8, 8, device=device)).sum().backward()  # torch's one-time set-up belongs in no timed run
    model.zero_grad()
    return model, torch.optim.Adam(model.parameters(), lr=5e-3)


def accuracy(model: nn.Module, dataset: TensorDataset, device: str) -> float:
    """The fraction of a dataset that the model classifies correctly."""
    images, labels = dataset.tensors
    with torch.no_grad():
        return float((model(images.to(device)).argmax(1).cpu() == labels).float().mean())


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """One run as a worker measured it. ``samples_per_s`` leaves out the warm-up; ``total_s`` includes it."""

    test_accuracy: float
    total_s: float
    samples_per_s: float
    local_batches: tuple[int, ...]


def check_shared(job: Job, directory: Path) -> None:
    """Check that all workers see the same directory. Collective over the workers.

    Raises:
        LaunchError: they do not.
    """
    marker = directory / f".shared-{job.sum(int.from_bytes(os.urandom(4), 'little'))}"
    if job.is_first:
        marker.touch()
    job.barrier()
    is_missing = job.any(not marker.exists())
    if job.is_first:
        marker.unlink()
    if is_missing:
        raise LaunchError(
            f"cannot run the demo in {str(directory)!r}: some hosts do not see it, need a shared file system;"
            " pass --out with a directory that all hosts share"
        )


def train_hpcps(job: Job, num_epochs: int) -> Result:
    """Train with hpcps."""
    train, test = load_digits()
    model, adam = make_model(job.device)
    optimizer = DistributedOptimizer(adam, model, job)
    loader = DistributedLoader(train, GLOBAL_BATCH, job)
    meter = _Meter(job)
    for epoch in job.epochs(num_epochs):
        meter.begin_epoch(epoch)
        for images, labels in loader:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(images.to(job.device)), labels.to(job.device))
            loss.backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            job.log(loss=loss)
            meter.sizes.append(len(labels))
    return meter.finish(model, test)


def train_ddp(job: Job, num_epochs: int, *, sample_s: float, directory: Path, links: Sequence[HostLink]) -> Result:
    """Train with torch DDP over gloo and equal local batch sizes; the servers stay idle.

    Args:
        job: provides the worker's index and device.
        num_epochs: passes over the training set.
        sample_s: emulated seconds per sample on this worker; 0: its real speed.
        directory: shared by the workers, for the rendezvous.
        links: the interfaces that MPI used between the hosts.
    """
    train, test = load_digits()
    model, optimizer = make_model(job.device)
    _init_process_group(job, directory, links)
    ddp = nn.parallel.DistributedDataParallel(model)
    sampler: DistributedSampler[int] = DistributedSampler(train)
    loader = DataLoader(train, max(1, GLOBAL_BATCH // job.num_workers), sampler=sampler)
    if sample_s:  # as in hpcps, the emulated time covers forward and backward; the first layer's gradient comes last
        pace = EmulatedPacer()
        began_s = 0.0
        size = 0
        next(model.parameters()).register_hook(  # type: ignore[no-untyped-call]
            lambda _: pace.sleep_until_done(began_s, size * sample_s)
        )
    meter = _Meter(job)
    for epoch in range(num_epochs):
        meter.begin_epoch(epoch)
        sampler.set_epoch(epoch)
        for images, labels in loader:
            began_s = time.monotonic()
            size = len(labels)
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(ddp(images.to(job.device)), labels.to(job.device))
            loss.backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            loss.item()  # waits for the device, as job.log does
            meter.sizes.append(len(labels))
    result = meter.finish(model, test)
    dist.destroy_process_group()
    return result


class _Meter:
    """Times a run between barriers, in the same way for both loops."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._began_s = self._warm_s = self._synchronize()
        self.sizes: list[int] = []
        """This worker's local batch sizes since the warm-up."""

    def begin_epoch(self, epoch: int) -> None:
        if epoch == WARMUP_EPOCHS:
            self._warm_s = self._synchronize()
            self.sizes.clear()

    def finish(self, model: nn.Module, test: TensorDataset) -> Result:
        job = self._job
        end_s = self._synchronize()
        median = round(statistics.median(self.sizes or [0]))
        return Result(
            samples_per_s=job.sum(sum(self.sizes)) / (end_s - self._warm_s),
            total_s=end_s - self._began_s,
            test_accuracy=accuracy(model, test, job.device),
            local_batches=tuple(int(job.sum(median * (at == job.worker_index))) for at in range(job.num_workers)),
        )

    def _synchronize(self) -> float:
        self._job.barrier()
        return time.monotonic()


def _init_process_group(job: Job, directory: Path, links: Sequence[HostLink]) -> None:
    """Start gloo on the interface that MPI uses: by default gloo resolves the host's name, often to loopback."""
    local = {name for _, name in socket.if_nameindex()}
    own_first = sorted(links, key=lambda link: link.host != socket.gethostname())
    names = [link.interface for link in own_first if link.interface in local] if len(links) > 1 else ["lo"]
    if names:
        os.environ.setdefault("GLOO_SOCKET_IFNAME", names[0])
    store = directory / f".ddp-{job.sum(int.from_bytes(os.urandom(4), 'little'))}"
    dist.init_process_group("gloo", f"file://{store}", rank=job.worker_index, world_size=job.num_workers)
