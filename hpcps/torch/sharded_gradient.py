"""What stands in ``p.grad`` where each member of a group holds a part of the gradient."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch

from hpcps.errors import DataError

__all__ = ["ShardedGradient"]

_UNSCALE = torch.ops.aten._amp_foreach_non_finite_check_and_unscale_.default
_ZERO = torch.ops.aten.zero_.default
_HARMLESS = (_ZERO, torch.ops.aten.detach.default)
"""What ``zero_grad`` of a module does."""


class ShardedGradient(torch.Tensor):
    """It has no elements, and whoever reads it gets an error. A ``GradScaler`` may use it.

    Args:
        param: the parameter that it belongs to.
        number: its number.
        unscale: multiplies the gradients of some parameters by a number; tells whether they are finite.
    """

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]
    number: int
    unscale: Callable[[Sequence[int], float], bool]
    owner: weakref.ref[torch.Tensor]
    """The parameter."""

    @staticmethod
    def __new__(
        cls, param: torch.Tensor, number: int, unscale: Callable[[Sequence[int], float], bool]
    ) -> ShardedGradient:
        made: ShardedGradient = torch.Tensor._make_wrapper_subclass(
            cls, param.shape, strides=param.stride(), dtype=param.dtype, device=param.device
        )
        made.number, made.unscale, made.owner = number, unscale, weakref.ref(param)
        return made

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, operation: Any, types: Sequence[type], args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        if operation is _UNSCALE:
            gradients, found_inf, factor = args
            if not gradients[0].unscale([gradient.number for gradient in gradients], float(factor)):
                found_inf.fill_(1.0)
            return None
        if operation is _ZERO:  # without elements it can only be forgotten
            param = args[0].owner()
            if param is not None and param.grad is args[0]:
                param.grad = None
        if operation in _HARMLESS:
            return args[0]
        raise DataError(
            f"cannot use p.grad in {operation}: with gradients='owned' each member of the group holds a part of it;"
            " call optimizer.clip_grad_norm_ or set max_grad_norm, call zero_grad before each backward, or leave"
            " gradients='whole'"
        )

    def __repr__(self, **_: object) -> str:  # type: ignore[override]
        return f"ShardedGradient(shape={tuple(self.shape)})"
