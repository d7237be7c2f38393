"""Array views of torch tensors, for the packages that do not import torch, and their values as Python numbers."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import torch

from hpcps.kernels import RealArray as Array

__all__ = ["AS_TORCH", "TensorArray", "as_array", "as_tensor", "read_together"]

AS_TORCH = {
    "uint8": torch.uint8,
    "uint16": torch.int16,
    "uint32": torch.int32,
    "uint64": torch.int64,
    "float32": torch.float32,
    "float64": torch.float64,
}


class TensorArray:
    """A flat device tensor with a minimal array interface. Converting it to numpy copies it to the host."""

    ndim = 1
    flags = SimpleNamespace(c_contiguous=True)

    def __init__(self, tensor: torch.Tensor, dtype: Any = np.float32) -> None:
        self.tensor = tensor
        self.dtype = np.dtype(dtype)

    @property
    def size(self) -> int:
        return self.tensor.numel()

    @property
    def nbytes(self) -> int:
        return self.tensor.nbytes

    @property
    def shape(self) -> tuple[int]:
        return (self.size,)

    @property
    def __cuda_array_interface__(self) -> dict[str, Any]:
        address = self.tensor.data_ptr(), False
        return {"data": address, "shape": (self.size,), "typestr": self.dtype.str, "version": 3}

    def __getitem__(self, index: slice) -> TensorArray:
        return TensorArray(self.tensor[index], self.dtype)

    def __setitem__(self, index: slice, values: Any) -> None:
        self.tensor[index].copy_(torch.from_numpy(np.asarray(values)))

    def __imul__(self, factor: float) -> TensorArray:
        self.tensor *= float(factor)
        return self

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        return self.get()

    def reshape(self, size: int) -> TensorArray:
        return self

    def view(self, dtype: Any) -> TensorArray:
        return TensorArray(self.tensor.view(AS_TORCH[np.dtype(dtype).name]), dtype)

    def fill(self, value: Any) -> None:
        self.tensor.fill_(value)

    def get(self) -> Array:
        """Copy the tensor to the host."""
        copied: Array = self.tensor.cpu().numpy().view(self.dtype)
        return copied


def as_array(flat: torch.Tensor) -> Array:
    """View a flat tensor as an array, without copying."""
    array: Any = flat.numpy() if flat.device.type == "cpu" else TensorArray(flat, str(flat.dtype).partition(".")[2])
    return cast(Array, array)


def as_tensor(array: Any) -> torch.Tensor:
    """View an array as a tensor, without copying."""
    return array.tensor if isinstance(array, TensorArray) else torch.from_numpy(array)


def read_together(numbers: Sequence[torch.Tensor]) -> list[Any]:
    """Convert tensors of equal shape to Python values, with one synchronization per device."""
    if len(numbers) == 1:
        return [numbers[0].tolist()]
    found: dict[int, Any] = {}
    for device in {each.device for each in numbers}:
        here = [index for index, each in enumerate(numbers) if each.device == device]
        found |= zip(here, torch.stack([numbers[index] for index in here]).tolist(), strict=True)
    return [found[index] for index in range(len(numbers))]
