"""Moves the tensors that a script has kept out of a buffer that hpcps will write again."""

from __future__ import annotations

import contextlib
from typing import Any

import torch

__all__ = ["CAN_MOVE_STORAGE", "count_uses", "is_exposed", "mark_exposed", "move_storage"]

CAN_MOVE_STORAGE = hasattr(torch.UntypedStorage, "_swap_data_ptr_")
_MARK = "_hpcps_is_exposed"


def mark_exposed(tensor: torch.Tensor) -> None:
    """Note that a numpy array has the address of this memory. The mark lasts as long as the storage."""
    with torch._C.DisableTorchFunction(), contextlib.suppress(RuntimeError):  # a subclass may have no storage
        setattr(tensor.untyped_storage(), _MARK, True)


def is_exposed(tensor: torch.Tensor) -> bool:
    """Return whether the storage of a tensor has been marked, through whichever view."""
    return hasattr(tensor.untyped_storage(), _MARK)


def count_uses(tensor: torch.Tensor) -> int:
    """Return the references to a tensor's storage. Each view of it holds one."""
    return int(torch._C._storage_Use_Count(tensor.untyped_storage()._cdata))


def move_storage(tensor: torch.Tensor) -> None:
    """Give a tensor that fills its storage, and all its views, new memory with the same values."""
    storage: Any = tensor.untyped_storage()
    other = tensor.clone().untyped_storage()
    storage._swap_data_ptr_(other)
    storage._hpcps_former = other  # an address that the script has taken must stay valid
