"""Replaces attributes of torch. Each function takes the code to run in the patched call."""

from __future__ import annotations

import functools
import inspect
import sys
import threading
from collections.abc import Callable
from typing import Any, TypeAlias

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

from hpcps.core.patching import is_patched, patch
from hpcps.torch.intercept.autograd import uncompiled
from hpcps.torch.intercept.sites import is_own_call

__all__ = [
    "DIFFERENTIABLE_GATHER",
    "is_fetching",
    "watch_arrays",
    "watch_backward",
    "watch_backward_return",
    "watch_batch_samplers",
    "watch_ddp",
    "watch_exhaustion",
    "watch_exports",
    "watch_fetches",
    "watch_gathers",
    "watch_streams",
]

BackwardWatcher: TypeAlias = Callable[[list[torch.Tensor], list[torch.Tensor | None]], None]
GatherWatcher: TypeAlias = Callable[[str, Any, torch.Tensor, Any], bool]

_GATHERS = ("all_gather", "all_gather_into_tensor", "all_gather_single", "gather")
DIFFERENTIABLE_GATHER = "nn.functional.all_gather"
_FUNCTIONAL = "torch.distributed.nn.functional"
_SYNC_BATCH_NORM = "torch.nn.modules._functions"
"""It gathers statistics of a fixed size."""


class _Watchers(threading.local):
    """A thread's own watcher; the class attribute holds that of all other threads."""

    current: BackwardWatcher | None = None
    on_return: Callable[[], None] | None = None
    on_export: Callable[[torch.Tensor], None] | None = None
    on_array: frozenset[Callable[[torch.Tensor], None]] = frozenset()
    is_fetching = False
    on_exhausted: Callable[[], None] | None = None


_watchers = _Watchers()


def watch_backward(watcher: BackwardWatcher | None, *, all_threads: bool = False) -> None:
    """Call ``watcher(losses, gradients)`` before each outermost backward pass of this thread; None ends that."""
    if all_threads:
        _Watchers.current = None if watcher is None else staticmethod(uncompiled(watcher))
    else:
        _watchers.current = None if watcher is None else uncompiled(watcher)
    if watcher is None or is_patched(torch.autograd, "backward"):
        return
    original = torch.autograd.backward

    @functools.wraps(original)
    def backward(tensors: Any, *args: Any, **kwargs: Any) -> None:
        current = _watchers.current
        if current is not None and torch._C._current_graph_task_id() == -1:
            losses = tensors if isinstance(tensors, list | tuple) else [tensors]
            given = args[0] if args else kwargs.get("grad_tensors")
            gradients = given if isinstance(given, list | tuple) else [given] * len(losses)
            pairs = [pair for pair in zip(losses, gradients, strict=False) if torch.is_tensor(pair[0])]
            current([loss for loss, _ in pairs], [gradient for _, gradient in pairs])
        original(tensors, *args, **kwargs)
        if _watchers.on_return is not None and torch._C._current_graph_task_id() == -1:
            _watchers.on_return()

    patch(torch.autograd, "backward", lambda _: uncompiled(backward) if all_threads else backward)


def watch_backward_return(watcher: Callable[[], None]) -> None:
    """Let the patch of `watch_backward` call a function after each outermost backward pass of any thread."""
    _Watchers.on_return = staticmethod(watcher)


@functools.cache
def watch_exports(watcher: Callable[[torch.Tensor], None]) -> None:
    """Call ``watcher(tensor)`` when Python reads a tensor under a dispatch mode, which sees no operator for that."""
    _Watchers.on_export = staticmethod(watcher)
    for name in ("tolist", "numpy"):
        patch(torch.Tensor, name, _watched_export)


@functools.cache
def watch_arrays(watcher: Callable[[torch.Tensor], None]) -> None:
    """Call ``watcher(tensor)`` when the script views a tensor as a numpy array."""
    _Watchers.on_array |= {watcher}
    patch(torch.Tensor, "numpy", _watched_export)


def _watched_export(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def export(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        if _watchers.on_export is not None and torch._C._len_torch_dispatch_stack() and not is_own_call():
            _watchers.on_export(tensor)
        if _watchers.on_array and original.__name__ == "numpy" and not is_own_call():
            for watcher in _watchers.on_array:
                watcher(tensor)
        return original(tensor, *args, **kwargs)

    export.__module__ = "torch"  # for pickle, which finds a function by its name
    export.__qualname__ = f"Tensor.{original.__name__}"
    return uncompiled(export)


def watch_batch_samplers(replace: Callable[[DataLoader[Any]], object]) -> None:
    """Let the iterators of a loader take their indices from ``replace(loader)``, and not from its batch sampler.

    The patch is in the property that every iterator reads, so it holds for subclasses with their own ``__iter__``.
    """
    original = vars(DataLoader)["_index_sampler"].fget

    def index_sampler(loader: DataLoader[Any]) -> Any:
        own = original(loader)
        return replace(loader) if own is loader.batch_sampler else own

    patch(DataLoader, "_index_sampler", lambda _: property(index_sampler))


@functools.cache
def watch_fetches() -> None:
    """From now on, let `is_fetching` tell when a loader reads a batch, and call ``note_delivery`` of its splitter."""
    original = _BaseDataLoaderIter.__next__

    def fetch(iterator: _BaseDataLoaderIter) -> Any:
        outer = _watchers.is_fetching
        _watchers.is_fetching = True
        try:
            batch = original(iterator)
        finally:
            _watchers.is_fetching = outer
        splitter = getattr(getattr(iterator, "_index_sampler", None), "splitter", None)
        if splitter is not None and hasattr(splitter, "note_delivery"):
            splitter.note_delivery(batch)
        return batch

    @functools.wraps(original)
    def next_batch(iterator: _BaseDataLoaderIter) -> Any:
        draw = getattr(iterator, "_hpcps_draw", None)
        try:
            return fetch(iterator) if draw is None else draw(functools.partial(fetch, iterator))
        except StopIteration:
            if _watchers.on_exhausted is not None:
                _watchers.on_exhausted()
            raise

    patch(_BaseDataLoaderIter, "__next__", lambda _: next_batch)


def watch_exhaustion(watcher: Callable[[], None] | None) -> None:
    """Call a function when this thread has exhausted a loader; None ends that."""
    _watchers.on_exhausted = watcher
    if watcher is not None:
        watch_fetches()


def watch_streams(begin_pass: Callable[[Any], Callable[[Callable[[], Any]], Any]]) -> None:
    """Call ``draw = begin_pass(dataset)`` for each pass over an iterable dataset; its batches are ``draw(fetch)``."""
    watch_fetches()

    def beginning(original: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(original)
        def begin(iterator: Any, loader: DataLoader[Any], *args: Any, **kwargs: Any) -> None:
            original(iterator, loader, *args, **kwargs)
            if isinstance(loader.dataset, IterableDataset):
                iterator._hpcps_draw = begin_pass(loader.dataset)

        return begin

    for name in ("__init__", "_reset"):  # persistent workers begin a pass with the second
        patch(_BaseDataLoaderIter, name, beginning)


def is_fetching() -> bool:
    """Return whether this thread is inside a loader."""
    return _watchers.is_fetching


def watch_ddp(
    *,
    made: Callable[[DistributedDataParallel], None],
    before_forward: Callable[[DistributedDataParallel, object], None],
    after_forward: Callable[[DistributedDataParallel, object], None],
) -> None:
    """Report each new DDP model, and each of its forward passes with the inputs and the outputs."""
    original_init = DistributedDataParallel.__init__
    original_forward = DistributedDataParallel.forward
    before_forward = uncompiled(before_forward)
    after_forward = uncompiled(after_forward)

    @functools.wraps(original_init)
    def init(model: DistributedDataParallel, *args: Any, **kwargs: Any) -> None:
        original_init(model, *args, **kwargs)
        made(model)

    @functools.wraps(original_forward)
    def forward(model: DistributedDataParallel, *args: Any, **kwargs: Any) -> Any:
        before_forward(model, (args, kwargs))
        outputs = None
        try:
            outputs = original_forward(model, *args, **kwargs)  # type: ignore[no-untyped-call]
        finally:
            after_forward(model, outputs)
        return outputs

    patch(DistributedDataParallel, "__init__", lambda _: init)
    patch(DistributedDataParallel, "forward", lambda _: forward)


def watch_gathers(watcher: GatherWatcher) -> None:
    """Call ``watcher(name, output, tensor, group)`` before each gather. It returns True if it has done the gather."""
    for name in _GATHERS:
        patch(torch.distributed, name, functools.partial(_watched_gather, name, uncompiled(watcher)))


def _watched_gather(name: str, watcher: GatherWatcher, original: Callable[..., Any]) -> Callable[..., Any]:
    signature = inspect.signature(original)

    @functools.wraps(original)
    def gather(*args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling() or (caller := sys._getframe(1).f_globals.get("__name__")) == _SYNC_BATCH_NORM:
            return original(*args, **kwargs)
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        output, tensor = bound.args[1::-1] if name == "gather" else bound.args[:2]
        group = bound.arguments["group"]
        if not watcher(DIFFERENTIABLE_GATHER if caller == _FUNCTIONAL else name, output, tensor, group):
            return original(*args, **kwargs)
        if bound.arguments["async_op"]:  # the script needs a handle to wait for
            return torch.distributed.all_reduce(torch.zeros(1, device=tensor.device), group=group, async_op=True)
        return None

    return gather
