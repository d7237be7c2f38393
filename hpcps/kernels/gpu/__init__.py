"""Codecs on a GPU: the CUDA kernels, what launches them, and whether there is a GPU.

CuPy is imported inside functions, so this room loads without it. Everything but the probe is written against an array
module and a kernel module handed in, and runs on numpy with a stand-in for the kernels too. Refuses to own memory and
streams: whoever has the arrays does.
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
