"""Calls functions around the step of every optimizer.

torch iterates over its global hooks without a lock, so adding or removing one fails a step in another thread. Each hook
is therefore registered once and stays, and its listeners are replaced as a whole.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

__all__ = ["AFTER_STEP", "BEFORE_STEP"]

Listener = Callable[[Optimizer], None]


class _StepHook:
    def __init__(self, register: Callable[[Callable[..., None]], object]) -> None:
        self._register = register
        self._is_registered = False
        self._listeners: tuple[Listener, ...] = ()
        self._lock = threading.Lock()

    def add(self, listener: Listener) -> None:
        """Call a function with each optimizer that steps."""
        with self._lock:
            self._listeners += (listener,)
            if not self._is_registered:
                self._is_registered = True
                self._register(self._call)

    def remove(self, listener: Listener) -> None:
        """Stop calling it."""
        with self._lock:
            self._listeners = tuple(each for each in self._listeners if each != listener)

    def _call(self, optimizer: Optimizer, *_: object) -> None:
        for listener in self._listeners:
            listener(optimizer)


BEFORE_STEP = _StepHook(register_optimizer_step_pre_hook)
AFTER_STEP = _StepHook(register_optimizer_step_post_hook)
