"""Reports the torch version, and the visible GPUs with their preferred precision."""

from __future__ import annotations

import torch

from hpcps.torch.devices import accelerator, gpu_identities
from hpcps.torch.precision import fastest_precision

__all__ = ["gpus", "torch_versions"]


def torch_versions() -> dict[str, str]:
    """Versions of torch and its libraries, empty where absent. The build suffix (+cpu, +cu121) is dropped."""
    return {
        "torch": torch.__version__.partition("+")[0],
        "CUDA": torch.version.cuda or "",
        "ROCm": torch.version.hip or "",
        "cuDNN": str(torch.backends.cudnn.version() or ""),  # type: ignore[no-untyped-call]
    }


def gpus() -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the host-wide identifiers of the visible GPUs, and the name and preferred precision of each."""
    identities, module = gpu_identities(), accelerator()
    kinds = []
    for number in range(len(identities)):
        device = torch.device(module.__name__.rpartition(".")[2], number)
        name = module.get_device_name(device) if hasattr(module, "get_device_name") else device.type
        kinds.append(f"{name}, {fastest_precision(device)[0]}")
    return identities, tuple(kinds)
