"""Patches the calls in which torch makes the host or the current stream wait for another rank.

The patches are on the classes below ``torch.distributed``'s functions, so they hold however a script has imported
those, and for object collectives and ``SyncBatchNorm``. They change no argument and no result.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

import torch
import torch.distributed as dist

from hpcps.core.patch_table import COLLECTIVES
from hpcps.core.patching import patch
from hpcps.engine.intercept.autograd import uncompiled

__all__ = [
    "WaitWatcher",
    "as_wait",
    "num_collectives",
    "on_collectives",
    "unwatch_waits",
    "watch_collectives",
    "watch_waits",
]


class WaitWatcher(Protocol):
    """Is told of waits."""

    def begin_wait(self) -> bool:
        """Run before a wait, and return whether `end_wait` must follow."""

    def end_wait(self) -> None:
        """Run after it, also if it raised."""


class _Watchers(threading.local):
    """A thread's own watchers, and that of autograd's threads, which is set on the class."""

    own: WaitWatcher | None = None
    in_backward: WaitWatcher | None = None
    before_collective: Callable[[str, Any, Any], None] | None = None
    inside_batch: Callable[[str], None] | None = None


_watchers = _Watchers()


def watch_waits(watcher: WaitWatcher) -> None:
    """Report the waits of this thread and of backward passes. Those of other threads do not hold up training."""
    if _watchers.own is not watcher:
        _watchers.own = watcher
        _Watchers.in_backward = watcher
        _install()


def watch_collectives(watcher: Callable[[str, Any, Any], None] | None) -> None:
    """Call ``watcher(name, group, args)`` before this thread's collectives and any ``shutdown``; None ends that."""
    _watchers.before_collective = watcher
    _install()


def unwatch_waits(watcher: WaitWatcher) -> None:
    """Undo `watch_waits`. The patches stay, and only pass calls on."""
    if _watchers.own is watcher:
        _watchers.own = None
    if _Watchers.in_backward is watcher:
        _Watchers.in_backward = None


@contextmanager
def on_collectives(watcher: Callable[[str], None] | None) -> Iterator[None]:
    """Call ``watcher(name)`` before each collective of this thread. None hides hpcps's own from an outer watcher."""
    _install()
    outer = _watchers.inside_batch
    _watchers.inside_batch = watcher
    try:
        yield
    finally:
        _watchers.inside_batch = outer


def num_collectives(group: Any) -> int:
    """Return the number of a process group's collectives so far, also from C++; 0 if its backend does not count."""
    try:
        return int(group._get_sequence_number_for_group())
    except (AttributeError, RuntimeError):
        return 0


@functools.cache
def _install() -> None:
    for name in list(vars(dist.ProcessGroup)):
        if name.lstrip("_").startswith(COLLECTIVES):
            patch(dist.ProcessGroup, name, functools.partial(as_wait, name=name))
    places: list[tuple[Any, list[str]]] = [
        (dist.ProcessGroup, ["shutdown"]),
        (dist.Work, ["wait", "synchronize", "block_current_stream"]),
        (torch._C.Future, ["wait"]),
        # DDP calls its process group from C++ in these.
        (torch._C._distributed_c10d.Reducer, ["_rebuild_buckets", "_delay_all_reduce"]),
        (dist, ["_broadcast_coalesced", "_verify_params_across_processes"]),
    ]
    for owner, names in places:
        for name in names:
            patch(owner, name, functools.partial(as_wait, name=name))


def as_wait(original: Callable[..., Any], name: str) -> Callable[..., Any]:
    """Return a method each of whose calls counts as one wait."""
    return uncompiled(functools.wraps(original)(_watched(original, name)))


def _watched(original: Callable[..., Any], name: str) -> Callable[..., Any]:
    def call(process_group: Any, *args: Any, **kwargs: Any) -> Any:  # the functions take it by this keyword too
        if _watchers.before_collective is not None and isinstance(process_group, dist.ProcessGroup):
            _watchers.before_collective(name, process_group, (args, kwargs))
        # DDP broadcasts its buffers in a step's first pass, which all workers make.
        is_scripts = isinstance(process_group, dist.ProcessGroup) and name != "_broadcast_coalesced"
        if _watchers.inside_batch is not None and is_scripts and process_group.size() > 1:
            _watchers.inside_batch(name)
        watcher = _watchers.own
        if watcher is None and torch._C._current_graph_task_id() != -1:
            watcher = _watchers.in_backward
        if watcher is None or not watcher.begin_wait():
            return original(process_group, *args, **kwargs)
        try:
            return original(process_group, *args, **kwargs)
        finally:
            watcher.end_wait()

    # For a Python subclass, pybind11 takes the patch for an override, and calls it again unless the frame has its name.
    call.__code__ = call.__code__.replace(co_name=name)
    return call
