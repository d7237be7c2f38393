"""Moves the tensors that a script has kept out of a buffer that hpcps will write again."""

from __future__ import annotations

from typing import Any

import torch

__all__ = ["CAN_MOVE_STORAGE", "count_uses", "move_storage"]

CAN_MOVE_STORAGE = hasattr(torch.UntypedStorage, "_swap_data_ptr_")


def count_uses(tensor: torch.Tensor) -> int:
    """Return the references to a tensor's storage. Each view of it holds one."""
    return int(torch._C._storage_Use_Count(tensor.untyped_storage()._cdata))


def move_storage(tensor: torch.Tensor) -> None:
    """Give a tensor that fills its storage, and all its views, new memory with the same values."""
    storage: Any = tensor.untyped_storage()
    other = tensor.clone().untyped_storage()
    storage._swap_data_ptr_(other)
    storage._hpcps_former = other  # an address that the script has taken must stay valid
