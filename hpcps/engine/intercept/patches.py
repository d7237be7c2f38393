"""Replaces attributes of torch. Each function takes the code to run in the patched call."""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any, TypeAlias

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data.dataloader import _BaseDataLoaderIter

from hpcps.core.patching import is_patched, patch
from hpcps.engine.intercept.autograd import uncompiled
from hpcps.engine.nested import tensors_in

__all__ = ["watch_backward", "watch_ddp", "watch_exhaustion", "watch_grad", "watch_loaders"]

BackwardWatcher: TypeAlias = Callable[[list[torch.Tensor], list[torch.Tensor | None]], list[torch.Tensor] | None]
"""Gets the roots of a backward pass and their gradients. It may return further scalar roots."""
GradWatcher: TypeAlias = Callable[[list[torch.Tensor], list[torch.Tensor]], None]


class _Watchers(threading.local):
    """A thread's own watcher; the class attribute holds that of all other threads."""

    current: BackwardWatcher | None = None
    on_grad: GradWatcher | None = None
    on_batch: Callable[[int], None] | None = None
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
            if further := current([loss for loss, _ in pairs], [gradient for _, gradient in pairs]):
                kwargs.pop("grad_tensors", None)
                tensors = [*losses, *further]
                args = [*gradients, *[None] * len(further)], *args[1:]
        original(tensors, *args, **kwargs)

    patch(torch.autograd, "backward", lambda _: uncompiled(backward) if all_threads else backward)


def watch_grad(watcher: GradWatcher | None, *, all_threads: bool = False) -> None:
    """Call ``watcher(outputs, inputs)`` before each ``torch.autograd.grad`` of this thread; None ends that."""
    if all_threads:
        _Watchers.on_grad = None if watcher is None else staticmethod(uncompiled(watcher))
    else:
        _watchers.on_grad = None if watcher is None else uncompiled(watcher)
    if watcher is None or is_patched(torch.autograd, "grad"):
        return
    original = torch.autograd.grad

    @functools.wraps(original)
    def grad(outputs: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(inputs, Iterator):  # such as model.parameters()
            inputs = tuple(inputs)
        if _watchers.on_grad is not None:
            _watchers.on_grad(list(tensors_in(outputs)), list(tensors_in(inputs)))
        return original(outputs, inputs, *args, **kwargs)

    patch(torch.autograd, "grad", lambda _: uncompiled(grad) if all_threads else grad)


def watch_loaders(watcher: Callable[[int], None]) -> None:
    """Call ``watcher(length)`` when a loader yields its first batch; the length is 0 if it has none."""
    _Watchers.on_batch = staticmethod(watcher)
    patch(_BaseDataLoaderIter, "__next__", _watched_next)


def watch_exhaustion(watcher: Callable[[], None] | None) -> None:
    """Call a function when this thread has exhausted a loader; None ends that."""
    _watchers.on_exhausted = watcher
    if watcher is not None:
        patch(_BaseDataLoaderIter, "__next__", _watched_next)


def _watched_next(original: Callable[[Any], Any]) -> Callable[[Any], Any]:
    @functools.wraps(original)
    def next_batch(iterator: Any) -> Any:
        try:
            batch = original(iterator)
        except StopIteration:
            if _watchers.on_exhausted is not None:
                _watchers.on_exhausted()
            raise
        if _watchers.on_batch is not None and iterator._num_yielded == 1:
            length = 0
            with contextlib.suppress(TypeError, NotImplementedError):
                length = len(iterator)
            _watchers.on_batch(length)
        return batch

    return next_batch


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
