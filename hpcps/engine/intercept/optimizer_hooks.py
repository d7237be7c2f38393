"""Calls functions around the step of every optimizer.

torch iterates over its global hooks without a lock, so adding or removing one fails a step in another thread. Each hook
is therefore registered once and stays, and its listeners are replaced as a whole.
"""

from __future__ import annotations

import functools
import inspect
import threading
from collections.abc import Callable

from torch.optim import Optimizer
from torch.optim import optimizer as torch_module

__all__ = ["AFTER_STEP", "BEFORE_STEP", "steps_as_torch"]

Listener = Callable[[Optimizer], None]


class _StepHook:
    def __init__(self, register: Callable[[Callable[..., None]], object]) -> None:
        self._register_once = functools.cache(register)
        self._listeners: tuple[Listener, ...] = ()
        self._lock = threading.Lock()

    def add(self, listener: Listener) -> None:
        """Call a function with each optimizer that steps."""
        with self._lock:
            self._listeners += (listener,)
            self._register_once(self._call)

    def remove(self, listener: Listener) -> None:
        """Stop calling it."""
        with self._lock:
            self._listeners = tuple(each for each in self._listeners if each != listener)

    def _call(self, optimizer: Optimizer, *_: object) -> None:
        for listener in self._listeners:
            listener(optimizer)


BEFORE_STEP = _StepHook(torch_module.register_optimizer_step_pre_hook)
AFTER_STEP = _StepHook(torch_module.register_optimizer_step_post_hook)


def steps_as_torch(optimizer: Optimizer) -> bool:
    """Whether a step runs no code of the script: no own function, wrapper or hook."""
    if not _is_torch_code(inspect.unwrap(optimizer.step, stop=lambda wrapper: not _is_torch_code(wrapper))):
        return False
    hooks = [*optimizer._optimizer_step_pre_hooks.values(), *optimizer._optimizer_step_post_hooks.values()]
    hooks += [*torch_module._global_optimizer_pre_hooks.values(), *torch_module._global_optimizer_post_hooks.values()]
    return all(hook in (BEFORE_STEP._call, AFTER_STEP._call) for hook in hooks)


def _is_torch_code(function: object) -> bool:
    module = getattr(function, "__globals__", {}).get("__name__", "")  # functools.wraps overwrites __module__
    return bool(module.startswith(("torch.optim.", "torch.utils.")))
