"""Is there a GPU that this process can use, and if not, why not and what to do. Refuses to judge MPI libraries."""

from __future__ import annotations

import importlib

__all__ = ["probe"]


def probe() -> str:
    """Look for CuPy, a device, the compiler of kernels and memory, in this order. Never raises.

    Returns: why this process can use no GPU, with the remedy; empty where it can.
    """
    remedy = "pip install 'hpcps[gpu]'"
    try:
        cupy = importlib.import_module("cupy")
        remedy = "install or update the NVIDIA driver, or ask the job for a GPU"
        cupy.cuda.runtime.getDeviceCount()
        remedy = "pip install 'cupy-cuda12x[ctk]', which compiles kernels"
        cupy.cuda.nvrtc.getVersion()
        remedy = "see whether another process holds it (nvidia-smi)"
        cupy.zeros(1, dtype="float32")
    except Exception as error:
        return f"cannot use a GPU: {error}; {remedy}"
    return ""
