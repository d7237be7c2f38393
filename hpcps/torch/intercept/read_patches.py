"""Patches the calls with which a script turns from training a model to using it. They change no argument or result."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from typing import Any

import torch

from hpcps.core.patching import patch
from hpcps.torch.intercept.autograd import uncompiled
from hpcps.torch.intercept.patches import watch_exhaustion

__all__ = ["watch_reads"]

_METHODS = ("state_dict", "load_state_dict", "named_parameters", "train", "_apply", "__reduce_ex__")
"""Methods of a module. ``parameters``, ``eval``, ``to``, pickling and ``deepcopy`` call one of them."""


class _Watchers(threading.local):
    current: Callable[[str], None] | None = None


_watchers = _Watchers()


def watch_reads(watcher: Callable[[str], None] | None) -> None:
    """Call ``watcher(method)`` before this thread reads a module, and when it exhausts a loader; None ends that."""
    _watchers.current = None if watcher is None else uncompiled(watcher)
    watch_exhaustion(None if watcher is None else _on_exhausted)
    if watcher is not None:
        _install()


@functools.cache
def _install() -> None:
    for name in _METHODS:
        patch(torch.nn.Module, name, functools.partial(_watched, name=name))


def _on_exhausted() -> None:
    if _watchers.current is not None:
        _watchers.current("__next__")


def _watched(original: Callable[..., Any], name: str) -> Callable[..., Any]:
    @functools.wraps(original)
    def method(*args: Any, **kwargs: Any) -> Any:
        watcher = None if torch.compiler.is_compiling() else _watchers.current
        if watcher is None:
            return original(*args, **kwargs)
        watcher(name)
        _watchers.current = None  # the method calls itself for each submodule
        try:
            return original(*args, **kwargs)
        finally:
            _watchers.current = watcher

    return method
