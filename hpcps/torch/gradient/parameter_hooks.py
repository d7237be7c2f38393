"""Registers autograd hooks on parameters, each once."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from torch.utils.hooks import RemovableHandle, unserializable_hook

__all__ = ["ParameterHooks", "scaled_gradients"]


class ParameterHooks:
    """The hooks on a list of trained parameters, which may grow between calls, and on frozen ones."""

    def __init__(self) -> None:
        self._before: list[RemovableHandle] = []
        self._after: list[RemovableHandle] = []
        self._frozen: dict[int, RemovableHandle] = {}

    def add_before(self, params: Sequence[Any], hook: Callable[..., object]) -> None:
        """Call ``hook(gradient)`` before autograd adds to ``p.grad``."""
        for param in params[len(self._before) :]:
            with _unfrozen(param):
                self._before.append(param.register_hook(unserializable_hook(partial(hook))))  # type: ignore[no-untyped-call]

    def add_after(self, params: Sequence[Any], hook: Callable[..., None]) -> None:
        """Call ``hook(index, param)`` after autograd has added to ``p.grad``."""
        for index in range(len(self._after), len(params)):
            self._after.append(params[index].register_post_accumulate_grad_hook(partial(hook, index)))

    def add_frozen(self, params: Sequence[Any], hook: Callable[..., None]) -> None:
        """Call ``hook(param)`` when a parameter that is frozen now gets a gradient."""
        for param in params:
            if id(param) not in self._frozen and (param.is_floating_point() or param.is_complex()):
                with _unfrozen(param):
                    self._frozen[id(param)] = param.register_post_accumulate_grad_hook(hook)

    def remove(self) -> None:
        """Remove all hooks."""
        for handle in (*self._before, *self._after, *self._frozen.values()):
            handle.remove()


@contextmanager
def scaled_gradients(params: Sequence[Any], factor: float) -> Iterator[None]:
    """Multiply the gradients of a backward pass in this context before autograd accumulates them."""
    with ExitStack() as stack:
        for param in params:
            if factor != 1 and param.requires_grad:
                stack.enter_context(param.register_hook(lambda gradient: gradient * factor))
        yield


@contextmanager
def _unfrozen(param: Any) -> Iterator[None]:
    """Let a frozen parameter accept a hook, which torch keeps afterward."""
    before = param.requires_grad
    param.requires_grad_(True)
    yield
    param.requires_grad_(before)
