"""Registers autograd hooks on parameters, each once."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch.utils.hooks import RemovableHandle, unserializable_hook

__all__ = ["ParameterHooks"]


class ParameterHooks:
    """The hooks on a list of trained parameters, which may grow between calls, and on frozen ones."""

    def __init__(self) -> None:
        self._before: dict[int, RemovableHandle] = {}
        self._after: list[RemovableHandle] = []

    def add_before(self, params: Sequence[Any], hook: Callable[..., object]) -> None:
        """Call ``hook(id(param), gradient)`` before autograd adds to ``p.grad``, also of a parameter frozen now."""
        for param in params:
            if id(param) not in self._before and (param.is_floating_point() or param.is_complex()):
                call = unserializable_hook(partial(hook, id(param)))  # type: ignore[no-untyped-call]
                with _unfrozen(param):
                    self._before[id(param)] = param.register_hook(call)

    def add_after(self, params: Sequence[Any], hook: Callable[..., None]) -> None:
        """Call ``hook(index, param)`` after autograd has added to ``p.grad``."""
        for index in range(len(self._after), len(params)):
            self._after.append(params[index].register_post_accumulate_grad_hook(partial(hook, index)))

    def remove(self) -> None:
        """Remove all hooks."""
        for handle in (*self._before.values(), *self._after):
            handle.remove()


@contextmanager
def _unfrozen(param: Any) -> Iterator[None]:
    """Let a frozen parameter accept a hook, which torch keeps afterward."""
    before = param.requires_grad
    param.requires_grad_(True)
    yield
    param.requires_grad_(before)
