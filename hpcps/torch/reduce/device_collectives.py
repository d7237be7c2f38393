"""Decides whether GPU-aware MPI sums gradients in device memory, which avoids the copy to the host."""

from __future__ import annotations

from functools import partial

import torch

from hpcps.torch.device.encoder import enter
from hpcps.worker.client import WorkerClient

__all__ = ["mpi_sums_on"]


def mpi_sums_on(client: WorkerClient, device: torch.device) -> bool:
    """Whether this worker uses GPU-aware MPI; group members may differ. The first call may take seconds."""
    return client.config.comm.gpu_aware and client.channel.reduces_on_device(partial(enter, device))
