"""Checks whether this process can use a GPU. It does not check the MPI library."""

from __future__ import annotations

import importlib

__all__ = ["probe"]


def probe() -> str:
    """Check CuPy, the device, NVRTC and a memory allocation, in this order. Never raises.

    Returns: why this process cannot use a GPU and how to fix that; empty if it can.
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
