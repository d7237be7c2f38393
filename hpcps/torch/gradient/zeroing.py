"""Recognizes the calls that clear a gradient, for the tensor subclasses whose values cannot show it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

__all__ = ["is_in_place", "operation_name", "yields_zeros"]

_ZEROING = ("zero_", "_foreach_zero_", "zeros_like", "new_zeros")
_ZEROING_BY_ZERO = ("fill_", "mul_", "__imul__", "mul", "__mul__", "__rmul__", "_foreach_mul_", "copy_", "constant_")
_IN_PLACE_OPERATORS = ("__iadd__", "__isub__", "__imul__", "__itruediv__", "__setitem__")


def operation_name(function: Any) -> str:
    """Return the name of the function or property that ``__torch_function__`` has received."""
    name = getattr(function, "__name__", "")
    return str(function.__self__.__name__ if name in ("__get__", "__set__") else name)


def is_in_place(name: str) -> bool:
    """Whether an operation writes to its first operand."""
    return name in _IN_PLACE_OPERATORS or (name.endswith("_") and not name.endswith("__"))


def _assigns_all(name: str, operands: tuple[Any, ...]) -> bool:
    """Whether a call is ``tensor[:] = value`` or ``tensor[...] = value``."""
    index = operands[1] if name == "__setitem__" else None
    return index is Ellipsis or (isinstance(index, slice) and index == slice(None))


def yields_zeros(name: str, operands: tuple[Any, ...], is_zero: Callable[[torch.Tensor], bool]) -> bool:
    """Whether a call makes all elements of its result 0, whatever they were. ``is_zero`` judges a tensor operand."""
    if name in _ZEROING:
        return True
    if len(operands) < 2 or not (_assigns_all(name, operands) or name in (*_ZEROING_BY_ZERO, "data")):
        return False
    value = operands[-1]
    return is_zero(value) if isinstance(value, torch.Tensor) else isinstance(value, int | float) and value == 0
