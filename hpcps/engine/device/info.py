"""Reports the torch version, and the visible GPUs with their preferred precision and missing kernels."""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence

import torch

from hpcps.engine.device.devices import accelerator, gpu_identities
from hpcps.engine.device.precision import fastest_precision

__all__ = ["gpus", "kernel_problem", "missing_kernels", "torch_versions", "warn_of_missing_kernels"]

logger = logging.getLogger(__name__)

_INDEX = "https://download.pytorch.org/whl"
_OLDEST_IN_CUDA_13 = (7, 5)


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
    identities = gpu_identities()
    module = accelerator()
    kinds = []
    for number in range(len(identities)):
        device = torch.device(module.__name__.rpartition(".")[2], number)
        name = module.get_device_name(device) if hasattr(module, "get_device_name") else device.type
        kinds.append(f"{name}, {fastest_precision(device)[0]}")
    return identities, tuple(kinds)


def missing_kernels() -> list[str]:
    """Return a sentence that ends in the remedy for each kind of NVIDIA GPU that this torch cannot run on."""
    count = torch.cuda.device_count() if torch.version.cuda else 0
    kinds = {torch.cuda.get_device_name(index): torch.cuda.get_device_capability(index) for index in range(count)}
    problems = (kernel_problem(name, capability, torch.cuda.get_arch_list()) for name, capability in kinds.items())
    return list(filter(None, problems))


def warn_of_missing_kernels() -> None:
    """Warn of `missing_kernels` once CUDA has started. That is no error, because a script may train on the CPU."""

    def warn() -> None:
        for problem in missing_kernels():
            logger.warning("%s", problem)

    if torch.version.cuda:
        torch.cuda._lazy_call(warn)  # type: ignore[no-untyped-call]


def kernel_problem(name: str, capability: tuple[int, int], architectures: Sequence[str]) -> str:
    """Return why a torch with code for some architectures, such as ``sm_80``, cannot run on a GPU; empty if it can.

    Machine code runs on later minor versions, and PTX (``compute_80``) on all later versions.
    """
    for kind, major, minor, suffix in re.findall(r"(sm|compute)_(\d+)(\d)([a-z]?)", " ".join(architectures)):
        built = int(major), int(minor)
        is_family = built[0] == capability[0] or (kind == "compute" and not suffix)
        if built == capability or (built < capability and is_family and suffix != "a"):
            return ""
    if capability < _OLDEST_IN_CUDA_13:
        command = f"pip install --force-reinstall 'torch<2.15' --index-url {_INDEX}/cu126, and use hpcps[gpu-cuda12]"
    else:
        command = f"pip install --upgrade --force-reinstall torch --index-url {_INDEX}/cu130, and use hpcps[gpu]"
    code = f"sm_{capability[0]}{capability[1]}"
    return f"torch has no kernels for {name} ({code}), only for {' '.join(architectures)}; {command}"
