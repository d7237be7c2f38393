"""What hpcps knows of a model whose library shards its state over the workers and reduces its gradients."""

from __future__ import annotations

import abc
import functools
import threading
from collections.abc import Callable, Iterable
from typing import Any, Protocol

import torch

from hpcps.core.patching import patch
from hpcps.engine.intercept.autograd import uncompiled
from hpcps.engine.intercept.wait_patches import as_wait

__all__ = ["ShardedModel", "ShardedWatcher", "hide_methods", "is_hidden"]


class ShardedModel(abc.ABC):
    """A sharded model. The library's own object holds it, so both are freed together."""

    shards_params = False
    """Whether each call of a layer fetches its parameters from all workers."""
    is_added = False
    """Whether the DDP front end has seen it."""
    rows: object = None
    """What the DDP front end knows of its modules."""

    def __init__(self, module: torch.nn.Module, device: torch.device) -> None:
        self.module = module
        self.device = device

    @property
    @abc.abstractmethod
    def syncs(self) -> bool:
        """Whether a backward pass that began now would complete the reduction."""

    @property
    @abc.abstractmethod
    def is_trained(self) -> bool:
        """False for a frozen model, such as a teacher."""

    @abc.abstractmethod
    def objection(self, num_workers: int) -> str:
        """Return why no rows of the model may move, or ""."""


class ShardedWatcher(Protocol):
    """Is told of the passes of sharded models."""

    def begin_forward(self, model: ShardedModel, inputs: object) -> None:
        """Run before a forward pass."""

    def end_forward(self, model: ShardedModel, outputs: object) -> None:
        """Run after it. FSDP leaves this out if the pass has raised."""

    def on_backward(self, model: ShardedModel) -> None:
        """Run at least once inside each backward pass that gives the model gradients."""


class _Thread(threading.local):
    is_hidden = False


_thread = _Thread()


def is_hidden() -> bool:
    """Return whether this thread is inside one of the methods of `hide_methods`."""
    return _thread.is_hidden


def hide_methods(owner: type, names: Iterable[str], *, as_waits: bool = False) -> None:
    """Keep methods that move shards out of the test of a module. Their writes have nothing to do with the batch.

    With ``as_waits``, each call also counts as one wait. Names that this version of their library lacks are skipped.
    """
    for name in names:
        if hasattr(owner, name):
            patch(owner, name, functools.partial(_hidden_wait, name=name) if as_waits else _hidden)


def _hidden_wait(original: Callable[..., Any], name: str) -> Callable[..., Any]:
    return as_wait(_hidden(original), name)


def _hidden(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        outer = _thread.is_hidden
        _thread.is_hidden = True
        try:
            return original(*args, **kwargs)
        finally:
            _thread.is_hidden = outer

    return uncompiled(call)
