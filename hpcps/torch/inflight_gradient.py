"""What stands in ``p.grad`` after a step while the push still reads that memory: whoever uses it waits for the push."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

__all__ = ["InflightGradient"]


class InflightGradient(torch.Tensor):
    """A gradient to which everything can be done that can be done to one.

    Args:
        held: the gradient.
        wait: returns when its memory may be written.
    """

    held: torch.Tensor
    wait: Callable[[], None]

    @staticmethod
    def __new__(cls, held: torch.Tensor, wait: Callable[[], None]) -> InflightGradient:
        made: InflightGradient = torch.Tensor._make_wrapper_subclass(
            cls, held.shape, strides=held.stride(), dtype=held.dtype, device=held.device
        )
        made.held, made.wait = held, wait
        return made

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Scripts come here."""
        return function(*_held(args), **_held(kwargs or {}))

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, operation: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """A backward comes here that adds to the gradient."""
        result = operation(*_held(args), **_held(kwargs or {}))
        return args[0] if args and result is getattr(args[0], "held", None) else result


def _held(value: Any) -> Any:
    """The gradients in some arguments, once they have left."""
    if isinstance(value, InflightGradient):
        value.wait()
        return value.held
    if isinstance(value, dict):
        return {name: _held(each) for name, each in value.items()}
    return type(value)(map(_held, value)) if type(value) in (tuple, list) else value
