"""Which torch this is, and what the GPUs that it sees compute in."""

from __future__ import annotations

import torch

from hpcps.torch.devices import accelerator, gpu_identities
from hpcps.torch.precision import quickest

__all__ = ["gpus", "torch_versions"]


def torch_versions() -> dict[str, str]:
    """Of torch and what it brings; empty: it has none. Builds for CPU and for GPUs of one version are alike."""
    return {
        "torch": torch.__version__.partition("+")[0],
        "CUDA": torch.version.cuda or "",
        "ROCm": torch.version.hip or "",
        "cuDNN": str(torch.backends.cudnn.version() or ""),  # type: ignore[no-untyped-call]
    }


def gpus() -> tuple[tuple[str, ...], tuple[str, ...]]:
    """The GPUs that this process sees, as all processes of the host call them; and what they are and compute in."""
    identities, module = gpu_identities(), accelerator()
    kinds = []
    for number in range(len(identities)):
        device = torch.device(module.__name__.rpartition(".")[2], number)
        name = module.get_device_name(device) if hasattr(module, "get_device_name") else device.type
        kinds.append(f"{name}, {quickest(device)[0]}")
    return identities, tuple(kinds)
