"""The codecs on a GPU: kernel loading, launching and GPU detection.

CuPy is imported lazily. Everything except the probe takes an array module and a kernel module as arguments, so it also
runs on numpy with mock kernels. The caller owns all memory and streams.
"""

from __future__ import annotations

from hpcps.kernels.gpu.arrays import ArrayModule, DeviceArray
from hpcps.kernels.gpu.codecs import DeviceCodecs, Encoding
from hpcps.kernels.gpu.module import BuiltModule, KernelModule, find_module, kernel_source, load_module
from hpcps.kernels.gpu.probe import probe

__all__ = [
    "ArrayModule",
    "BuiltModule",
    "DeviceArray",
    "DeviceCodecs",
    "Encoding",
    "KernelModule",
    "find_module",
    "kernel_source",
    "load_module",
    "probe",
]
