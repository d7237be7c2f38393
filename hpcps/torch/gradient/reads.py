"""Observes whether a script uses the values of a gradient, or only clears or overwrites it.

The tensors keep their identity and their memory. They have another class until the script overwrites them or
computes more than a single number from them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch.utils._pytree import tree_leaves
from torch.utils.weak import WeakIdKeyDictionary

from hpcps.torch.gradient.zeroing import OVERWRITING, assigns_all, is_in_place, operation_name, yields_zeros
from hpcps.torch.intercept.autograd import uncompiled

__all__ = ["ReadWatch", "is_watched"]

_CONVERSIONS = ("tolist", "data_ptr")
"""They give the values to the script, although they return no array."""


class _Watched(torch.Tensor):
    """A watched gradient, or an alias of one."""

    @classmethod
    @uncompiled
    def __torch_function__(
        cls, function: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        name = operation_name(function)
        for watch, number in _find_watches(_overwritten(function, args, kwargs)):
            watch.forget(number)
        used = _find_watches(_used(name, args, kwargs))
        operands = [each for each in tree_leaves((args, kwargs)) if is_watched(each)]
        for each in operands:
            each.__class__ = torch.Tensor
        try:
            result = function(*args, **kwargs)
        finally:
            for each in operands:
                each.__class__ = cls
        writes = is_in_place(name) and name not in ("detach_", "requires_grad_")
        if not writes and _is_alias(result, args):
            for watch, number in _find_watches(args[0]):
                watch.add(result, number)
        elif writes or name in _CONVERSIONS or any(getattr(each, "ndim", 0) for each in tree_leaves(result)):
            for watch, _ in used:  # a single number, such as a norm, is taken for a log line
                watch.is_read = True
                watch.stop()
        return result


def _overwritten(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:
    """Return the operands whose old values a call discards."""
    name = operation_name(function)
    if _find_watches((args[1:], [each for key, each in kwargs.items() if key != "out"])):
        return ()
    if "out" in kwargs:
        return () if _find_watches(args) else kwargs["out"]
    is_zeroed = is_in_place(name) and yields_zeros(name, args, lambda _: False)
    is_set = name == "data" and function.__name__ == "__set__"
    return args[0] if name in OVERWRITING or assigns_all(name, args) or is_zeroed or is_set else ()


def _used(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:
    """Return the operands of a call, except for one that only gives the result its shape or its type."""
    if name.endswith("_like") or name.startswith("new_"):
        return args[1:]
    return args[:1] if name.endswith("_as") or name == "to" else (args, kwargs)


def _is_alias(result: object, args: tuple[Any, ...]) -> bool:
    """Whether a result shows all elements of a call's first operand, which is watched."""
    if not (isinstance(result, torch.Tensor) and args and is_watched(args[0])):
        return False
    with torch._C.DisableTorchFunctionSubclass():
        if result.layout is not torch.strided or args[0].layout is not torch.strided:
            return result is args[0]
        return result.numel() == args[0].numel() and result.untyped_storage() is args[0].untyped_storage()


def is_watched(value: object) -> bool:
    """Whether a `ReadWatch` has changed the class of a plain tensor."""
    return type(value) is _Watched


def _find_watches(operands: object) -> list[tuple[ReadWatch, int]]:
    return [_watches[each] for each in tree_leaves(operands) if is_watched(each) and each in _watches]


_watches: Any = WeakIdKeyDictionary()
"""By watched tensor: its watch, and the number of the gradient that it shows."""


class ReadWatch:
    """Watches some gradients until `stop`.

    Attributes:
        is_read: an operation has used the values of one of them.
    """

    def __init__(self, gradients: Iterable[torch.Tensor] = ()) -> None:
        self.is_read = False
        self._tensors: Any = WeakIdKeyDictionary()
        for number, gradient in enumerate(gradients):
            if type(gradient) is torch.Tensor:
                self.add(gradient, number)

    def __contains__(self, tensor: object) -> bool:
        return is_watched(tensor) and tensor in self._tensors

    def add(self, tensor: torch.Tensor, number: int) -> None:
        """Watch a tensor that shows the gradient with this number."""
        self._tensors[tensor] = number
        _watches[tensor] = self, number
        tensor.__class__ = _Watched

    def forget(self, number: int) -> None:
        """Stop watching one gradient."""
        self._release([tensor for tensor, each in self._tensors.items() if each == number])

    def stop(self) -> None:
        """Make all tensors plain again."""
        self._release(list(self._tensors))

    def _release(self, tensors: list[torch.Tensor]) -> None:
        for tensor in tensors:
            tensor.__class__ = torch.Tensor
            del self._tensors[tensor], _watches[tensor]
