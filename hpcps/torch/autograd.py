"""Support for gradient hooks: opting out of torch.compile, end-of-backward callbacks, in-place accumulation."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from types import MethodType
from typing import Any, TypeVar, cast

import torch

__all__ = ["add_weighted_", "at_end_of_backward", "uncompiled"]

_Function = TypeVar("_Function", bound=Callable[..., Any])


def uncompiled(function: _Function) -> _Function:
    """Exclude a function from ``torch.compile`` without importing the compiler."""
    if inspect.ismethod(function):  # torch sets an attribute on the function
        return cast(_Function, MethodType(uncompiled(function.__func__), function.__self__))
    return cast(_Function, torch._disable_dynamo(function))  # type: ignore[attr-defined]


def at_end_of_backward(callback: Callable[[], None]) -> None:
    """Run a callback when the outermost backward ends; reentrant checkpointing nests backward passes."""
    torch.autograd.Variable._execution_engine.queue_callback(partial(_ended, callback))


@uncompiled
def _ended(callback: Callable[[], None]) -> None:
    node: torch.autograd.graph.Node | None = torch._C._current_autograd_node()
    if node is None:
        callback()
        return

    def requeue(*_: object) -> None:
        hook.remove()
        at_end_of_backward(callback)

    hook = node.register_hook(requeue)


def add_weighted_(total: torch.Tensor, gradient: torch.Tensor, scale: float, *, is_first: bool) -> None:
    """Add ``scale * gradient`` to ``total``, or assign it if ``is_first``. A scale of 0 ignores even NaN and inf."""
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
