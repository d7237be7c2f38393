"""Support for gradient hooks: opting out of torch.compile, and end-of-backward callbacks."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from types import MethodType
from typing import Any, TypeVar, cast

import torch

__all__ = [
    "accumulated_parameter",
    "at_end_of_backward",
    "graph_nodes",
    "operation",
    "scale_after_hooks",
    "uncompiled",
    "will_accumulate",
]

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


def accumulated_parameter() -> torch.Tensor | None:
    """In a parameter's hook, return that parameter; None with compiled autograd."""
    return getattr(torch._C._current_autograd_node(), "variable", None)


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

    def times(given: torch.Tensor) -> torch.Tensor:
        return given * factor if factor else given.clone().zero_()  # 0 removes NaN, and a clone stays in the graph

    if node is None:  # compiled autograd
        return times(gradient)

    def scale(gradients: tuple[torch.Tensor]) -> tuple[torch.Tensor]:
        hook.remove()
        return (times(gradients[0]),)

    hook = node.register_prehook(scale)
    return gradient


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
    return _operation_of(type(node).__name__)


@cache
def _operation_of(class_name: str) -> str:
    return class_name.rstrip("0123456789").removesuffix("Backward")
