"""Support for gradient hooks: opting out of torch.compile, end-of-backward callbacks, in-place accumulation."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from types import MethodType
from typing import Any, TypeVar, cast

import torch

from hpcps import kernels

__all__ = [
    "graph_nodes",
    "add_weighted_",
    "at_end_of_backward",
    "operation",
    "scale_after_hooks",
    "uncompiled",
    "will_accumulate",
]

_Function = TypeVar("_Function", bound=Callable[..., Any])
_MIN_KERNEL_ELEMS = 1 << 18
"""Below this size the conversion to arrays costs what the kernel's prefetching saves."""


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


def will_accumulate() -> bool:
    """In a parameter's hook, return whether the gradient goes to ``p.grad``, and not to ``torch.autograd.grad``."""
    node = torch._C._current_autograd_node()
    try:
        return node is None or bool(torch._C._will_engine_execute_node(node))
    except RuntimeError:  # torch refuses the question for the inputs of torch.autograd.grad
        return False


def scale_after_hooks(gradient: torch.Tensor, factor: float) -> torch.Tensor:
    """In a parameter's hook, which returns the result, scale the gradient only after the script's hooks have run."""
    node: Any = torch._C._current_autograd_node()
    if node is None:  # compiled autograd
        return gradient * factor

    def scale(gradients: tuple[torch.Tensor]) -> tuple[torch.Tensor]:
        hook.remove()
        return (gradients[0] * factor,)

    hook = node.register_prehook(scale)
    return gradient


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
    elif _suits_kernel(total, gradient):
        payload = gradient.numpy().reshape(-1).view("uint8")
        kernels.decode_accumulate(total.numpy().reshape(-1), [payload], [0], [scale], assign=True)
        torch.autograd.graph.increment_version(total)
    else:
        torch.mul(gradient, scale, out=total)


def _suits_kernel(total: torch.Tensor, gradient: torch.Tensor) -> bool:
    """Whether the exchange's own kernel can scale a gradient. It gives torch's bits in two thirds of the time."""
    if gradient.numel() < _MIN_KERNEL_ELEMS or not gradient.is_cpu or gradient.dtype != torch.float32:
        return False
    is_plain = all(
        type(each) is torch.Tensor
        and each.is_contiguous()
        and not (each.requires_grad or each.is_neg() or each._is_zerotensor())
        for each in (total, gradient)
    )
    return is_plain and kernels.available() and kernels.num_threads() >= torch.get_num_threads()


def graph_nodes(roots: Iterable[Any]) -> Iterator[Any]:
    """Yield some autograd nodes, except None, and once each node behind them."""
    stack = [node for node in roots if node is not None]
    seen = set(stack)
    while stack:
        node = stack.pop()
        yield node
        inputs = {each for each, _ in node.next_functions if each is not None} - seen
        seen |= inputs
        stack += inputs


def operation(node: Any) -> str:
    """Return the name of a node's operation, such as ``NllLoss``."""
    return type(node).__name__.rstrip("0123456789").removesuffix("Backward")
