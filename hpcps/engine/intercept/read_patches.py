"""Patches the calls with which a script turns from training a model to using it. They change no argument or result.

Hooks on the model itself would go into its pickles and copies, and ``torch.jit.script`` would try to compile them.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import warnings
import weakref
from collections.abc import Callable, Iterator, Set
from typing import Any, TypeAlias

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.hooks import RemovableHandle

from hpcps.core.patching import patch
from hpcps.engine.intercept.autograd import uncompiled

__all__ = ["allow_global_hooks", "before_gradients", "note_reads", "unwatched", "watch_reads"]

ReadWatcher: TypeAlias = Callable[[torch.nn.Module, str], None]

_METHODS = ("state_dict", "load_state_dict", "named_parameters", "train", "_apply", "__reduce_ex__")
"""Methods of a module. ``parameters``, ``eval``, ``to``, pickling and ``deepcopy`` call one of them."""


class _Watchers(threading.local):
    current: ReadWatcher | None = None
    hook: RemovableHandle | None = None
    once: tuple[Callable[[], None], Set[torch.nn.Module], bool] | None = None
    note: weakref.WeakMethod[Callable[[torch.nn.Module], None]] | None = None


_watchers = _Watchers()


def watch_reads(watcher: ReadWatcher | None) -> None:
    """Call ``watcher(module, method)`` before this thread reads a module; None ends that.

    ``train`` counts only with ``mode=False``, and ``forward`` only without gradients.
    """
    if _watchers.hook is not None:
        _watchers.hook.remove()
    _watchers.current = _watchers.once = None
    if watcher is not None:
        _watchers.current = uncompiled(watcher)
        _watchers.hook = register_module_forward_pre_hook(_before_forward)
        _install()


def before_gradients(
    call: Callable[[], None] | None, modules: Set[torch.nn.Module] = frozenset(), *, in_eval_mode: bool = True
) -> None:
    """Call a function before this watched thread next runs one of some modules with gradients; None cancels that."""
    _watchers.once = None if call is None else (call, modules, in_eval_mode)


@contextlib.contextmanager
def unwatched() -> Iterator[None]:
    """Hide this thread's reads from the watcher, such as hpcps's own."""
    watcher, _watchers.current = _watchers.current, None
    try:
        yield
    finally:
        _watchers.current = watcher


def note_reads(note: Callable[[torch.nn.Module], None]) -> None:
    """Call a method with each module that this thread reads, apart from forward passes, while its object lives."""
    _watchers.note = weakref.WeakMethod(note)
    _install()


@uncompiled
def _note(module: torch.nn.Module) -> None:
    if _watchers.note is not None and (note := _watchers.note()) is not None:
        note(module)


@functools.cache
def _install() -> None:
    for name in _METHODS:
        patch(torch.nn.Module, name, functools.partial(_watched, name=name))
    allow_global_hooks()


def allow_global_hooks() -> None:
    """Silence torch's warning that a global hook also runs for the wrapper that ``torch.compile`` returns."""
    warnings.filterwarnings("ignore", r"Using `torch.compile\(module\)` when there are global hooks")


def _before_forward(module: torch.nn.Module, _: object) -> None:
    if torch.compiler.is_compiling() or _watchers.current is None:
        return
    if not torch.is_grad_enabled():
        _watchers.current(module, "forward")
    elif _watchers.once is not None:
        call, modules, in_eval_mode = _watchers.once
        if (in_eval_mode or module.training) and not modules.isdisjoint(module.modules()):  # a wrapper may be compiled
            _watchers.once = None
            call()


def _watched(original: Callable[..., Any], name: str) -> Callable[..., Any]:
    @functools.wraps(original)
    def method(module: torch.nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return original(module, *args, **kwargs)
        _note(module)
        watcher = _watchers.current
        if watcher is None or (name == "train" and (args[0] if args else kwargs.get("mode", True))):
            return original(module, *args, **kwargs)
        watcher(module, name)
        with unwatched():  # the method calls itself for each submodule
            return original(module, *args, **kwargs)

    return method
