"""Observes whether a script uses the values of a gradient, or only clears or overwrites it.

The tensors keep their identity and their memory. They have another class until the first use.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch.utils._pytree import tree_leaves
from torch.utils.weak import WeakIdKeyDictionary

from hpcps.torch.gradient.zeroing import is_in_place, operation_name, yields_zeros
from hpcps.torch.intercept.autograd import uncompiled

__all__ = ["ReadWatch", "is_watched"]

_OVERWRITING = ("zero_", "_foreach_zero_", "fill_", "copy_", "_foreach_copy_")
_WITHOUT_VALUES = ("detach", "detach_", "requires_grad_", "size", "dim", "numel", "stride", "is_contiguous")


class _Watched(torch.Tensor):
    """A watched gradient, or an alias of one."""

    @classmethod
    @uncompiled
    def __torch_function__(
        cls, function: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        name = operation_name(function)
        access = getattr(function, "__name__", "")
        overwrites = name in _OVERWRITING or (name, access) == ("data", "__set__")
        overwrites |= is_in_place(name) and yields_zeros(name, args, lambda _: False)
        for watch, number in _find_watches(args[:1] if overwrites else ()):
            watch.forget(number)
        is_access = not overwrites and (access in ("__get__", "__set__") or name in _WITHOUT_VALUES)
        for watch, _ in _find_watches(() if is_access else (args, kwargs)):
            watch.is_read = True
            watch.stop()
        with torch._C.DisableTorchFunctionSubclass():
            result = function(*args, **(kwargs or {}))
        for watch, number in _find_watches(args[:1] if type(result) is torch.Tensor else ()):
            watch.add(result, number)  # an alias, such as ``.data``
        return result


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
