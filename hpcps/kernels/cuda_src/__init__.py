"""Element functions, wire formats and CUDA kernels, compiled by the CPU build, nvcc and CuPy. Contains no Python."""

from __future__ import annotations

__all__: list[str] = []
