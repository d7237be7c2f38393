"""The array types of the kernels."""

from __future__ import annotations

from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

__all__ = ["Bytes", "Floats", "RealArray"]

RealArray: TypeAlias = npt.NDArray[np.floating[Any]]
"""An array of float32 or float64."""
Floats: TypeAlias = npt.NDArray[np.float32]
Bytes: TypeAlias = npt.NDArray[np.uint8]
"""A payload or a buffer for one."""
