"""Finds the scale of the values that an initializer gives, which is all that servers need to generate rows."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, TypeAlias

import torch
from torch.utils._python_dispatch import TorchDispatchMode

__all__ = ["Initializer", "initial_std"]

Initializer: TypeAlias = Callable[[torch.Tensor], object]


class _LastWrite(TorchDispatchMode):
    """Records the standard deviation of the last write to a tensor, if that filled all of it with a mean of 0."""

    def __init__(self, weight: torch.Tensor) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._weight = weight
        self.std: float | None = None

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if op._schema.is_mutable:
            target = args[0]
            is_weight = torch.is_tensor(target) and target.untyped_storage() is self._weight.untyped_storage()
            values = [*args, *(each.default_value for each in op._schema.arguments[len(args) :])]
            self.std = _std_of(op, values[1:]) if is_weight and target.numel() == self._weight.numel() else None
        return op(*args, **(kwargs or {}))


def initial_std(initialize: Initializer, weight: torch.Tensor) -> float | None:
    """Return the standard deviation that a function gives to a weight on the meta device.

    None unless the values are zeros, or normal or uniform with a mean of 0: servers generate no others.
    """
    probe = torch.empty_like(weight)
    last = _LastWrite(probe)
    try:
        with last:
            initialize(probe)
    except (RuntimeError, TypeError, ValueError):  # it needs values, or the size of a hashed table
        return None
    return last.std


def _std_of(op: Any, arguments: list[Any]) -> float | None:
    aten = torch.ops.aten
    if op is aten.normal_.default and arguments[0] == 0:
        return float(arguments[1])
    if op is aten.uniform_.default and arguments[0] == -arguments[1]:
        return float(arguments[1]) / math.sqrt(3)
    if op is aten.zero_.default or (op is aten.fill_.Scalar and arguments[0] == 0):
        return 0.0
    return None
