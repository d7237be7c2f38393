"""When MPI's collectives may sum gradients in a GPU's memory, so that they need not cross to the host."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from hpcps.compression.device_encoder import enter
from hpcps.torch.devices import accelerator, has_happened
from hpcps.worker.client import WorkerClient

__all__ = ["mpi_sums_on", "when_computed"]


def mpi_sums_on(client: WorkerClient, device: torch.device) -> bool:
    """Whether they do on this worker; members may differ. The first call may take seconds."""
    return client.config.comm.gpu_aware and client.channel.reduces_on_device(partial(enter, device))


def when_computed(device: torch.device) -> Callable[[], bool]:
    """Tells, on any thread, whether the device is through with what was queued so far; MPI knows of no streams."""
    module: Any = accelerator(device)
    event = module.Event()
    event.record(module.current_stream(device))
    return partial(has_happened, event, device)
