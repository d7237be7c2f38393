"""What hooks need of torch: to stay uncompiled, the end of the outermost backward, a sum without a temporary."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar, cast

import torch

__all__ = ["add_weighted_", "at_end_of_backward", "uncompiled"]

_Function = TypeVar("_Function", bound=Callable[..., Any])


def uncompiled(function: _Function) -> _Function:
    """The same function, which ``torch.compile`` calls as it is; torch's compiler is not loaded for that."""
    return cast(_Function, torch._disable_dynamo(function))  # type: ignore[attr-defined]


def at_end_of_backward(then: Callable[[], None]) -> None:
    """Call a function at the end of the outermost backward: reentrant checkpointing runs some inside of it."""
    torch.autograd.Variable._execution_engine.queue_callback(partial(_ended, then))


@uncompiled
def _ended(then: Callable[[], None]) -> None:
    node: torch.autograd.graph.Node | None = torch._C._current_autograd_node()
    if node is None:
        then()
        return

    def look_again(*_: object) -> None:
        hook.remove()
        at_end_of_backward(then)

    hook = node.register_hook(look_again)


def add_weighted_(total: torch.Tensor, gradient: torch.Tensor, scale: float, *, is_first: bool) -> None:
    """Add a gradient times a factor to a buffer, or put it there if it is the first; none of it for a factor of 0."""
    if gradient.requires_grad:
        gradient = gradient.detach()
    if gradient.is_sparse:
        gradient = gradient.to_dense()
    if scale == 0.0:
        if is_first:
            total.zero_()
    elif gradient.data_ptr() == total.data_ptr() and gradient.numel():
        if scale != 1.0:
            total.mul_(scale)
    elif not is_first:
        total.add_(gradient.to(total.device, total.dtype), alpha=scale)
    elif scale == 1.0 or gradient.dtype != total.dtype or gradient.device != total.device:
        total.copy_(gradient)
        if scale != 1.0:
            total.mul_(scale)
    else:
        torch.mul(gradient, scale, out=total)
