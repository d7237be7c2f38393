"""The only module that replaces attributes of torch. Each function takes the code to run in the patched call."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from typing import Any

import torch

from hpcps.torch.autograd import uncompiled

__all__ = ["watch_backward"]

_watchers = threading.local()


def watch_backward(watcher: Callable[[list[torch.Tensor]], None] | None) -> None:
    """Call ``watcher`` with the losses before each outermost backward pass that this thread starts; None ends that."""
    _watchers.current = watcher
    if watcher is None or hasattr(torch.autograd.backward, "hpcps_patch"):
        return
    original = torch.autograd.backward

    @functools.wraps(original)
    def backward(tensors: Any, *args: Any, **kwargs: Any) -> None:
        current = getattr(_watchers, "current", None)
        if current is not None and torch._C._current_graph_task_id() == -1:
            losses = tensors if isinstance(tensors, list | tuple) else [tensors]
            uncompiled(current)([each for each in losses if torch.is_tensor(each)])
        original(tensors, *args, **kwargs)

    backward.hpcps_patch = True  # type: ignore[attr-defined]
    torch.autograd.backward = backward
