"""A proxy for ``p.grad`` while a push still reads its memory. Any use of it waits for the push."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

__all__ = ["InflightGradient"]


class InflightGradient(torch.Tensor):
    """A tensor subclass that forwards every operation to the real gradient.

    Args:
        held: the real gradient.
        wait: blocks until its memory may be written.
    """

    held: torch.Tensor
    wait: Callable[[], None]

    @staticmethod
    def __new__(cls, held: torch.Tensor, wait: Callable[[], None]) -> InflightGradient:
        made: InflightGradient = torch.Tensor._make_wrapper_subclass(
            cls, held.shape, strides=held.stride(), dtype=held.dtype, device=held.device
        )
        made.held = held
        made.wait = wait
        return made

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Handle calls from Python code."""
        return function(*_held(args), **_held(kwargs or {}))

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, operation: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Handle a backward pass that accumulates into the gradient."""
        result = operation(*_held(args), **_held(kwargs or {}))
        return args[0] if args and result is getattr(args[0], "held", None) else result


def _held(value: Any) -> Any:
    """Replace the proxies in some arguments by their gradients, waiting for the pushes."""
    if isinstance(value, InflightGradient):
        value.wait()
        return value.held
    if isinstance(value, dict):
        return {name: _held(each) for name, each in value.items()}
    return type(value)(map(_held, value)) if type(value) in (tuple, list) else value
